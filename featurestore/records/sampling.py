"""Notes that explain how sampled traces limit a model."""

from collections.abc import Iterator, Mapping

from pipeline.formats import count_noun, format_share


def describe_sampling(figures: Mapping[str, float]) -> Iterator[str]:
    """Yield clauses for the numbers of ``sampled`` and ``distorted`` functions, and the median ``share`` of runs."""
    sampled = int(figures.get("sampled", 0))
    if sampled and figures["share"] >= 1:
        yield (
            f"nothing shows that the traces of {count_noun(sampled, 'function')} hold all runs, so a lack of overlaps"
            " clears nobody: if no sampler drops spans, set traces.complete = true in the [[clusters]] entry"
        )
    elif sampled:
        yield (
            f"the traces of {count_noun(sampled, 'function')} hold only about {format_share(figures['share'])} of"
            " their runs: lost time is scaled up, but it and the slowdowns can be too low, and those"
            " functions and their neighbours are neutral only if their usage shows it"
        )
    if distorted := int(figures.get("distorted", 0)):
        yield (
            f"the traces of {count_noun(distorted, 'function')} were left out, because sampling by duration or by"
            " error distorts them: export the spans before the Collector's tail sampling"
        )
