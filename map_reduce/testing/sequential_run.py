"""Runs a job sequentially in the current process, as a reference for distributed runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from typing import Any

from map_reduce.client.inputs.inference import with_columns
from map_reduce.counters import providing_origins
from map_reduce.errors import shortened
from map_reduce.maps import column_names
from map_reduce.reducers import Reducer, as_reducer
from map_reduce.reducers.text_order import with_order_checks
from map_reduce.testing.input_records import InputRecord, read_records, recognise_map
from map_reduce.util.blocking import BlockingCaller
from map_reduce.util.ordering import in_order

SHOWN_MAX = 5


def sequential(
    data: Any,
    map: Callable[..., Any],
    reduce: Callable[..., Any] | Mapping[Any, Any],
    combine: Callable[..., Any] | None = None,
    *,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
) -> dict[Any, Any]:
    """Run a job sequentially in the current process, and return its results.

    Args:
        data: any input that ``startup`` accepts: items, a mapping, files, a data frame, a job or a
            dataset.
        combine: if given, called once for each key. A correct combiner does not change the result.
        sort: whether to sort the results by key.
        sort_values: whether reduce receives sorted values, or a key function to sort them by.

    Raises:
        InputError: the data cannot be read. The message names the file.
        Exception: any exception that the functions raise.

    >>> sequential(["a b", "b"], lambda n, line: [(w, 1) for w in line.split()],
    ...            lambda word, counts: sum(counts))
    {'a': 1, 'b': 2}
    """
    data = with_columns(data, column_names(map))
    map = recognise_map(data, map)
    with closing(read_records(data)) as records:
        return run_loop(records, map, reduce, combine, sort, sort_values)


def run_loop(
    records: Iterable[InputRecord],
    map: Callable[..., Any],
    reduce: Callable[..., Any] | Mapping[Any, Any],
    combine: Callable[..., Any] | None,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
) -> dict[Any, Any]:
    """Map, group and reduce the records in the current thread. See :func:`sequential`."""
    function = with_order_checks(as_reducer(reduce))
    if combine is reduce and isinstance(function, Reducer):
        # A built-in reducer's final result is not a value that it could reduce again.
        combine = None
    groups: dict[Any, list[Any]] = {}
    origin = None
    with providing_origins(lambda: origin), closing(BlockingCaller()) as caller:
        for record in records:
            origin = record.origin
            for k, v in caller.call(map, record.key, record.value):
                groups.setdefault(k, []).append(v)
    if combine is not None:
        groups = {k: [combine(k, values)] for k, values in groups.items()}
    if sort_values is not False:
        by = None if sort_values is True else sort_values
        groups = {k: in_order(values, by) for k, values in groups.items()}
    return {k: function(k, groups[k]) for k in (in_order(groups) if sort else groups)}


def describe_difference(result: Mapping[Any, Any], expected: Mapping[Any, Any]) -> str:
    """Summarise the missing, unexpected and wrong keys of a result, with a few examples."""
    absent = [key for key in expected if key not in result]
    surplus = [key for key in result if key not in expected]
    wrong = [key for key in expected if key in result and result[key] != expected[key]]
    parts = []
    for what, keys in (("absent", absent), ("not to be there", surplus), ("wrong", wrong)):
        if keys:
            shown = ", ".join(shortened(repr(key)) for key in keys[:SHOWN_MAX])
            parts.append(f"{len(keys)} keys {what}: {shown}")
    return "; ".join(parts)
