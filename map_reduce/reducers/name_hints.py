"""Suggests the built-in reducer for a name that users know from other libraries."""

from __future__ import annotations

from map_reduce.util.column_names import fold_name

REDUCER_HINTS = {
    "sum total": "sum",
    "count size len": "count",
    "mean avg average": "mean",
    "median": "median",
    "quantile percentile approxQuantile": "quantile(0.9)",
    "stdev std stddev": "stdev",
    "min": "min",
    "max": "max",
    "top nlargest": "top(3)",
    "bottom nsmallest": "bottom(3)",
    "first": "first",
    "last": "last",
    "distinct unique collect_set": "distinct",
    "count_distinct nunique": "count_distinct",
    "collect list collect_list": "collect",
}
"""Maps space-separated names to code. Names match regardless of case and underscores."""


def suggest_reducer(name: str) -> str:
    """Return a hint that names the equivalent built-in reducer, or else all of them."""
    for names, code in REDUCER_HINTS.items():
        if fold_name(name) in map(fold_name, names.split()):
            return f"write reducers.{code}"
    return f"the built-in reducers are {', '.join(REDUCER_HINTS.values())}"
