"""Recognizes the work for which releases up to 0.10.0 can have cached a wrong result.

Such work gets new keys, so it runs once more. The later stages follow, because their keys contain
its edition. Call results are stored by item, and keep their keys.

Each condition is as narrow as the plan allows, because a broader one would repeat correct work.
Do not change a condition or its name: that would change the keys again.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from map_reduce import reducers
from map_reduce.client.cache.feeds import add_fingerprint_part
from map_reduce.client.inputs.kinds import AnyInput, FileInput
from map_reduce.execution.pipeline import folding, plan
from map_reduce.execution.pipeline.keys import unwrap_key
from map_reduce.execution.pipeline.rows import KeyAndValues
from map_reduce.execution.seeding import SeededReduce
from map_reduce.fingerprints import Fingerprint
from map_reduce.maps import Fields
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.tables.partition_columns import find_raw_partition_values
from map_reduce.reducers.figures import FiguresReducer
from map_reduce.util.column_names import find_name
from map_reduce.util.mutation import can_modify_arguments

CORRECTION_PART = "the computation in map-reduce"


def correct_job(code: Fingerprint, map_function: Any, sources: Iterable[object]) -> Fingerprint:
    """Return the fingerprint of a job's map function, with any corrections that apply to it."""
    columns = map_function.all if isinstance(map_function, Fields) else ()
    is_affected = any(_reads_only_partitions(source, columns) for source in sources)
    return _add_corrections(code, {"partition columns": is_affected})


def correct_feed(
    code: Fingerprint, feed: plan.Feed, output: plan.StageOutput, source: AnyInput | None
) -> Fingerprint:
    """Return the fingerprint of a pipeline's feed, with any corrections that apply to it.

    Args:
        source: the input that the feed reads, or None if it reads an earlier stage.
    """
    columns = () if source is None else _find_scanned_columns(feed, output)
    reduce = output.reduce if isinstance(output, plan.ReduceGroups) else None
    reduce = reduce.function if isinstance(reduce, SeededReduce) else reduce
    corrections = {
        "partition columns": _reads_only_partitions(source, columns),
        "mean after sum": bool(columns) and _has_mean_after_sum(reduce),
        "fold in place": _can_fold_in_place(reduce),
    }
    return _add_corrections(code, corrections)


def can_have_matched_nan(output: plan.StageOutput, pipeline: plan.PipelinePlan) -> bool:
    """Return whether a stage is a shuffle join whose keys can be tuples with a NaN on both sides.

    A NaN in one of the columns that a key names has never matched.
    """
    if not isinstance(output, plan.JoinGroups):
        return False
    keys = (
        unwrap_key(operation.key)
        for side in output.sides
        for operation in pipeline.stages[side - 1].operations
        if isinstance(operation, plan.KeyForJoin)
    )
    return not any(isinstance(key, str | tuple) for key in keys)


def _add_corrections(code: Fingerprint, corrections: dict[str, bool]) -> Fingerprint:
    names = [name for name, applies in corrections.items() if applies]
    return add_fingerprint_part(code, CORRECTION_PART, ", ".join(names)) if names else code


def _find_scanned_columns(feed: plan.Feed, output: plan.StageOutput) -> tuple[str, ...]:
    """Return the columns that a feed passes directly to a reducer, or () if it does anything else.

    These feeds call no user function, and read their files with a scanner.
    """
    columns: tuple[Any, ...] = ()
    match feed.operations, output:
        case (plan.MapItems(function=KeyAndValues() as pairing),), plan.ReduceGroups():
            columns = *_as_tuple(pairing.key), *pairing.sources
        case (plan.ApplyReadyMade(ready_made=Fields() as fields),), plan.ReduceGroups():
            columns = fields.all
        case (plan.KeyItems(key=key, purpose="count"),), plan.CountGroups():
            columns = _as_tuple(key)
    return columns if all(type(name) is str for name in columns) else ()


def _as_tuple(key: Any) -> tuple[Any, ...]:
    return key if isinstance(key, tuple) else (key,)


def _reads_only_partitions(source: object, scanned: tuple[Any, ...]) -> bool:
    """Return whether all columns that are read from some table file come from its folder names.

    Such a file gave no rows if it had recorded types.
    """
    if not isinstance(source, FileInput) or not get_record_kind(source.format).is_table:
        return False
    selections = [*filter(None, (scanned, source.format.rows.columns))]
    folders = {path.rpartition("/")[0] for path in source.paths} if selections else ()
    partitions = {tuple(find_raw_partition_values(f"{folder}/")) for folder in folders}
    return any(
        all(find_name(column, names) for column in columns)
        for names in partitions
        for columns in selections
    )


def _has_mean_after_sum(reduce: Any) -> bool:
    """Return whether an aggregate has the sum of a column, and later the mean of that column."""
    summed = set()
    for figure in reduce.figures if isinstance(reduce, FiguresReducer) else ():
        if figure.reducer is reducers.sum:
            summed.add(figure.position)
        elif figure.reducer is reducers.mean and figure.position in summed:
            return True
    return False


def _can_fold_in_place(reduce: Any) -> bool:
    """Return whether a reducer belongs to ``reduce(f)``, and ``f`` might change its arguments."""
    if type(reduce) is not partial or reduce.func is not folding.fold:
        return False
    return can_modify_arguments(reduce.args[0])
