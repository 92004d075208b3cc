"""A full fit in this process, over Arrow tables: no database, no clock, nothing written.

Attribution, then the sweep of each node, then one joint fit a victim, then the decision over all pairs. The fits are
the points of a new state, into which the days of the window are folded: these are reduced victim by victim, each
after its fit. Activations are only ever handled as columns; the evidence of few victims at a time is copied.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pyarrow as pa

from featurestore.engines import output_tables
from featurestore.engines.base import Inputs, Learned, Options, prepare
from featurestore.engines.carry_over import Past, points_of, recall, renewed
from featurestore.engines.finalize import Found, conclude
from featurestore.engines.partitions import blocks, edges
from featurestore.engines.victims import Days, Said, Share, apart, firsts, placed, said, shared, steps
from featurestore.evaluation import diagnostics
from featurestore.evaluation.naive import Comparison
from featurestore.features import classifier, profiles
from featurestore.features.activations import Runs
from featurestore.features.design_matrix import expose
from featurestore.features.exposure import OPEN, Exposure
from featurestore.model.incremental.checkpoint import State
from featurestore.model.types import Told
from featurestore.numeric.linalg import one_thread


def learn(
    inputs: Inputs,
    options: Options,
    progress: Callable[[int, int], None] = lambda done, of: None,
    before: State | None = None,
    keep: Callable[[pa.Table], pa.Table] = lambda used: used,
    told: Callable[[State], None] = lambda state: None,
) -> Learned:
    """Learn from *inputs* in full; where nothing can be said the tables say unknown or are empty, never an error.

    *before* is the state so far with all its steps: what it knows from before the window, or of activations that are
    gone, stays known. *progress* is told after each victim how many of how many are done; *keep* is given what
    activations used as soon as that is known, and returns what of it the candidate still has to have; *told* the
    state, before anything is predicted.
    Deterministic, independent of the rows' order. Where the caller keeps no name for *inputs*, their activations are
    freed before the fits: a fifth of the peak.
    """
    ready = prepare(inputs, options, keep=keep)
    past, runs = recall(before, ready.runs, inputs.since, options.memory)
    ready = replace(ready, runs=replace(runs, evidence=runs.evidence & (runs.end >= past.since)))
    runs, ready = ready.runs, ready.fitted
    with one_thread(), ThreadPoolExecutor(1) as beside:  # what no fit decides; most of each holds no lock
        known = beside.submit(classifier.facts, runs, inputs.activations)
        inputs = replace(inputs, activations=inputs.activations.schema.empty_table())
        measured = profiles.measure(runs, inputs.placements, ready.usage, inputs.nodes, options.step_us)
        exposure = expose(runs, options.threads)
        exposures = len(exposure.values)
        counted = beside.submit(output_tables.answered, runs)
        fits, compared, days = _fitted(ready.runs, exposure, past, inputs.until, options, progress)
        # Folding leaves a core idle at times, and so does what follows it: each has something beside it.
        company, tables = beside.submit(output_tables.company, runs, exposure), list[Future[dict[str, pa.Table]]]()
        del exposure

        def folded(state: State) -> None:
            tables.append(beside.submit(_tables, runs, company, inputs))
            told(state)

        seen = ready.runs.evidence
        found = Found(
            fits=fits,
            days=days,
            several=renewed(ready.runs),
            measured=measured,
            known=known.result(),
            counted=counted.result(),
            tables=lambda: tables[0].result(),
            compared=diagnostics.compared(runs.functions, fits, compared),
            ran=int(np.count_nonzero(np.bincount(runs.function))),
            exposures=exposures,
            first=int(runs.start.min(where=seen, initial=OPEN)) if seen.any() else None,
            last=int(runs.end.max(where=seen, initial=-OPEN)) if seen.any() else None,
        )
        return conclude(found, ready, inputs, options, past, before, folded)


def _tables(runs: Runs, company: Future[pa.Table], inputs: Inputs) -> dict[str, pa.Table]:
    return {
        "latencies": output_tables.latencies(runs),
        "company": company.result(),
        "busyness": output_tables.busyness(runs, inputs.until, inputs.placements),
    }


def _fitted(
    runs: Runs, exposure: Exposure, past: Past, until: int, options: Options, progress: Callable[[int, int], None]
) -> tuple[list[Told], list[Comparison], Days]:
    """Return the fits and comparisons of all victims in order, and the days of their *runs*, reduced; the last has no
    end."""
    start, end = runs.start[runs.evidence], runs.end[runs.evidence]
    cuts = np.array([*edges(end, past.since, until, options.most)[:-1], OPEN])
    left = apart(runs.start, runs.end, cuts, firsts(start, end, cuts))

    def counted() -> Iterator[Said]:
        for done, each in enumerate(said(runs, exposure, cuts, left, past.points, options), 1):
            progress(done, len(runs.functions))
            yield each

    fits, compared, shares = list[Told](), list[Comparison](), list[Share]()
    for own, comparisons, share in shared(counted()):
        fits += own
        compared += comparisons
        shares.append(share)
    counts = np.bincount(placed(end, cuts), minlength=len(cuts) - 1)
    days = Days(steps(counts, cuts, runs.kernels, shares), shares)
    if len(left):
        asked = [(int(cuts[day]), int(cuts[day + 1])) for day in left]
        others = blocks(runs, asked, points_of(fits, past), options)
        days = days.beside({day: found.step for day, found in zip(left.tolist(), others, strict=True)})
    return fits, compared, days
