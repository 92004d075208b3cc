"""Settings for storage, schedules, training, recommendations, stream jobs and disk-aware scheduling."""

import hashlib
import os
import shutil
from datetime import timedelta
from pathlib import Path
from typing import ClassVar

from pydantic import AwareDatetime, Field, model_validator

from jobs.config.field_types import DOMAIN_PATTERN, Duration, File, SettingsGroup, Size, parse_size
from rules.view.policy_settings import Mode


class StoreSettings(SettingsGroup):
    """The location of the data, and how long it is kept."""

    #: Maximum wait while another process has a database open.
    deadline: ClassVar[timedelta] = timedelta(seconds=30)

    path: File = Field(
        Path("colocation.duckdb"),
        description="DuckDB file with the history and the models; the other files have the same stem",
    )
    retention: Duration = Field(
        timedelta(days=30),
        description="how long usage, windows and activations are kept; placements and decisions three times as long",
    )
    max_size: Size | None = Field(
        None,
        description="size of the database's used blocks, such as 16Gi or 80% of its disk, at which the oldest learned"
        " activations expire early",
    )

    def resolve_max_size(self) -> int | None:
        """Return `max_size` in bytes. A share sets no limit if the file system reports no size."""
        if self.max_size is None:
            return None
        try:
            disk_bytes = shutil.disk_usage(self.path.resolve().parent).total
        except OSError:  # The store reports a missing directory.
            disk_bytes = 0
        return parse_size(self.max_size, disk_bytes) or None

    @property
    def control(self) -> Path:
        """The SQLite file with what users submit, such as intents and stream jobs."""
        return self.path.parent / f"{self.path.stem}.control.sqlite"

    @property
    def snapshot(self) -> Path:
        """The file from which recommendations are served."""
        return self.path.parent / f"{self.path.stem}.snapshot"

    @property
    def fit_request(self) -> Path:
        """The file by which a collection asks the scheduler for a training."""
        return self.path.parent / f"{self.path.stem}.fit-request"

    @property
    def spool(self) -> Path:
        """The directory for API result pages and decisions that are not yet in the database."""
        return self.path.parent / f"{self.path.stem}.spool"

    def get_trace_spool(self, cluster: str) -> Path:
        """Return the directory of a cluster's received spans that are not yet in the database."""
        return self.spool / f"traces-{hashlib.sha256(cluster.encode()).hexdigest()[:16]}"

    @model_validator(mode="after")
    def _check_suffix(self) -> StoreSettings:
        if self.path in (self.snapshot, self.spool):
            raise ValueError(f"path must not end in {self.path.suffix}; use .duckdb")
        return self


class ScheduleSettings(SettingsGroup):
    """Intervals and timeouts of collection and training."""

    #: How far before the watermark each collection starts, to pick up late data.
    overlap: ClassVar[timedelta] = timedelta(minutes=10)
    #: How long a range for which a source has no data is retried.
    retry_gaps_for: ClassVar[timedelta] = timedelta(hours=3)

    built_in: bool = Field(
        True, description="collect and learn while serving; set to false if cron runs these commands"
    )
    collect: Duration = Field(
        timedelta(minutes=5),
        description="how often each source is collected; invoker logs at least once a minute, and nodes once a day",
    )
    learn: Duration = Field(
        timedelta(minutes=15), description="how often the model is updated and the snapshot published"
    )
    backfill: Duration = Field(timedelta(hours=24), description="how far back the first collection reads")
    as_of: AwareDatetime | None = Field(
        None, description="run collect, learn and doctor as if it were this time, as for the demo's recording"
    )
    step: Duration = Field(timedelta(minutes=5), description="step of the usage of nodes and drives")
    job_limit: Duration = Field(timedelta(minutes=10), description="timeout of one scheduled job")


class AlertSettings(SettingsGroup):
    """When the service alerts."""

    slowdown_threshold: float = Field(
        0.25, ge=0, description="impact over 60 minutes from which a slowdown alerts; 0.25 is 25 % more request time"
    )


#: Smaller slices need less memory, but serve rare functions less well.
DEFAULT_MAX_ACTIVATIONS = 1_000_000


class LearnSettings(SettingsGroup):
    """Settings for training the interference model: how much history to use, and what counts as a slowdown."""

    #: Tolerated clock skew between machines.
    skew: ClassVar[timedelta] = timedelta(seconds=1)
    #: Minimum slowdown that counts as interference.
    min_effect: ClassVar[float] = 0.05
    #: Pairs with fewer effective overlaps are predicted or unknown.
    min_overlaps: ClassVar[float] = 30.0

    period: Duration = Field(
        timedelta(days=14), description="length of the history that windows, profiles and latencies are taken from"
    )
    activations: int = Field(
        DEFAULT_MAX_ACTIVATIONS,
        ge=1,
        description="maximum activations that one fit holds in memory",
    )
    spark_master: str | None = Field(
        None, description="URL of a Spark master, such as spark://head:7077, whose workers fit the changed slices"
    )


class AdviceSettings(SettingsGroup):
    """Settings for placement recommendations: how strongly the webhook changes pods, and in which namespaces."""

    mode: Mode = Field(
        "observe",
        description=(
            "observe: record only; declared: apply only declared requirements; prefer: add preferred rules;"
            " require: add required rules if confident"
        ),
    )
    namespaces: dict[str, Mode] = Field(default_factory=dict, description="mode overrides by namespace")
    label_prefix: str = Field(
        "colocation.internal",
        pattern=DOMAIN_PATTERN,
        description="prefix of the advisor's labels and annotations",
    )
    stale_after: Duration = Field(
        timedelta(hours=1), description="with an older snapshot, only user-specified requirements are applied"
    )
    excluded_namespaces: tuple[str, ...] = Field(
        ("kube-system", "colocation-system"), description="namespaces whose pods are never changed"
    )
    across_namespaces: tuple[str, ...] = Field(
        (),
        description="namespaces whose pods may get terms that reach other namespaces, or `*` for all",
    )
    scheduler_packs: bool = Field(
        False,
        description="whether the default scheduler packs nodes (MostAllocated); if so, no node is named",
    )
    function_namespaces: tuple[str, ...] = Field(
        (), description="namespaces besides OpenWhisk's whose pods may get any function's advice, or `*` for all"
    )
    workflow_namespaces: tuple[str, ...] = Field(
        (), description="namespaces whose Workflows also apply to the pods of other namespaces that name them"
    )


class StreamsSettings(SettingsGroup):
    """Stream jobs, with their host constraints and consistent regions."""

    collect: bool = Field(True, description="collect consistent regions; while serving, poll them every ten seconds")
    namespaces: tuple[str, ...] = Field(
        (), description="namespaces in which the service replaces lost pods of stream jobs and runs region operators"
    )
    pool_namespaces: tuple[str, ...] = Field(
        (), description="those of `namespaces` whose jobs may label and taint offered nodes for host pools"
    )
    operator_image: str | None = Field(None, description="image of the region operators; without it, none are run")


class DiskSettings(SettingsGroup):
    """Disk-aware scheduling with csi-baremetal."""

    collect: bool = Field(True, description="list drives, volumes and claims for the history")
    live: bool = Field(
        False,
        description="watch drives, volumes and claims while serving, for the scheduler's extender and the webhook",
    )
    sequential: bool = Field(
        False, description="make a pod wait while another reservation requests the same class of volume group"
    )
    reserve: bool = Field(
        False,
        description="create and resolve reservations in place of csi-baremetal's controller; requires `disks.live`",
    )
    interference: bool = Field(
        False,
        description="base half of the extender's score on the interference between a pod and its neighbours",
    )
    dedicated_namespaces: tuple[str, ...] = Field(
        (), description="namespaces whose pods may take a drive for themselves, if `reserve` is true"
    )
    symmetric: bool = Field(
        False,
        description="also keep a pod off drives whose users in its namespace have required anti-affinity to it",
    )

    @property
    def namespace(self) -> str:
        """The namespace of the reservation controller's Lease, which is that of its own pod."""
        return os.environ.get("MY_POD_NAMESPACE", "default")

    @model_validator(mode="after")
    def _check_reserve_needs_live(self) -> DiskSettings:
        if self.reserve and not self.live:
            raise ValueError("reserve: requires live = true")
        return self
