"""The reply to a query by name. Its fields are stable, and their descriptions go into the OpenAPI document."""

from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta


class AvoidedWorkload(msgspec.Struct, frozen=True):
    """A workload or function that should not share a node with the one in question."""

    workload: Annotated[
        str, Meta(description="Its full name. For a team's token, one of another namespace has a stable alias.")
    ]
    slowdown_suffered: Annotated[
        float | None,
        Meta(
            description="By how much one busy pod or one run of it slows down the workload in question: 0.25 means"
            " 25 % more time. Null if no such slowdown was found, or if only single incidents show it."
        ),
    ]
    slowdown_caused: Annotated[
        float | None,
        Meta(
            description="The same for the other direction. Null if none was found, and for a team's token also if"
            " the workload is in another namespace."
        ),
    ]
    kills_pods: Annotated[bool, Meta(description="Whether one of the two got the other's pods killed or evicted.")]


class NodeChoice(msgspec.Struct, frozen=True):
    """A node on which a new pod can run."""

    name: Annotated[str, Meta(description="The name of the Kubernetes node.")]
    added_time: Annotated[
        float | None,
        Meta(
            description="The time that the pod would add there, to itself and to its neighbours, as a share of its"
            " time alone: 0.25 means 25 %. Null if it is unknown, and for a team's token."
        ),
    ]
    risk: Annotated[
        Literal["none", "harm", "kill"],
        Meta(
            description="The worst known risk: `harm` if an open problem there slows the workload down, and `kill` if"
            " pods could be killed. `none` does not mean that the node was measured."
        ),
    ]


class HardwareNeed(msgspec.Struct, frozen=True):
    """Hardware that a hardware intent or a workflow declares for the pods."""

    requirement: Annotated[str, Meta(description="The resource or node label, and the amount or value, in words.")]
    is_required: Annotated[bool, Meta(description="False if it is only preferred.")]


class NamedRecommendation(msgspec.Struct, frozen=True, kw_only=True):
    """The advice for a workload's new pod. It assumes a pod like the running ones, without a node selector."""

    workload: Annotated[
        str,
        Meta(
            description="The full name of what was asked for: `namespace/kind/name`, or the function's name if it has"
            " no workload."
        ),
    ]
    cluster: Annotated[str, Meta(description="The name of the cluster.")]
    updated: Annotated[
        datetime, Meta(description="When the newest results of any cluster were published, in RFC 3339.")
    ]
    is_stale: Annotated[
        bool,
        Meta(description="Whether they are too old. `nodes` and `affinity` then follow only what was declared."),
    ]
    interference_class: Annotated[
        Literal["noisy", "sensitive", "both", "neutral", "unknown"],
        Meta(
            description="A `noisy` workload slows down a typical neighbour, and a `sensitive` one is slowed down by"
            " one. `neutral` is neither."
        ),
    ]
    class_source: Annotated[
        Literal["measured", "predicted", "imported"] | None,
        Meta(
            description="`measured` from its runs or latency, `predicted` from its usage, or `imported` by a user."
            " Null if the class is unknown."
        ),
    ]
    class_basis: Annotated[
        str | None, Meta(description="What the class rests on, in words. Null if the class is unknown.")
    ]
    avoid: Annotated[
        list[AvoidedWorkload],
        Meta(description="Up to ten workloads to keep away from, the worst first. Empty if none is known."),
    ]
    nodes: Annotated[
        list[NodeChoice],
        Meta(
            description="Up to ten nodes that can take a new pod, the best first. `risk` counts first, then declared"
            " preferences and the pods in `avoid`, and then `added_time`. Empty if no node can, or if the"
            " advisor does not place such pods; `summary` then says why."
        ),
    ]
    affinity: Annotated[
        dict[str, Any],
        Meta(
            description="A Kubernetes `Affinity` for `spec.affinity` of a pod that is created now, or `{}`. Add its"
            " terms to the pod's own. It can name nodes, so do not keep it in a manifest; `colocate recommend -o"
            " kustomize` gives terms that last. A term against `no-such-node` matches every node, and limits how"
            " much the others count in the scheduler. An entry of `avoid` gets no term if its pods have no known"
            " selector or the evidence is a single incident. For a team's token, there are no terms against"
            " workloads of other namespaces."
        ),
    ]
    summary: Annotated[str, Meta(description="What the affinity does, or why there is none. The wording can change.")]
    hardware: Annotated[list[HardwareNeed], Meta(description="The declared hardware. Empty if there is none.")]
    host_constraints: Annotated[
        list[str],
        Meta(description="The host constraints of its stream job, in words. `affinity` has their terms."),
    ]
