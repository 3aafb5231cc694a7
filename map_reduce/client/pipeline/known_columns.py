"""Says which columns the rows of a step have, as far as the steps and their files show it.

A join with ``merge=True`` needs them for a side that turns out to have no rows, and ``pruning.py``
leaves some of them out.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.cutting import open_input, to_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.pipeline import steps
from map_reduce.errors import InputError
from map_reduce.execution.pipeline import plan, rows
from map_reduce.execution.pipeline.merged_rows import ColumnNames, MergeRows, name_right_columns
from map_reduce.files import Files
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.util.user_warnings import no_warnings

FILES_MAX = 8
"""If this many files show no names, the others are not tried."""

BEGINNING_BYTES = 1 << 13

DEPTH_MAX = 100
"""Steps are not followed further back than this, since a loop can add thousands."""

_KEEPING_STEPS = (
    steps.SortStep,
    steps.DistinctStep,
    steps.RebalanceStep,
    steps.SampleStep,
    steps.LimitStep,
    steps.PersistStep,
)


def find_columns(
    last: steps.Step, known: dict[steps.Step, ColumnNames] | None = None
) -> ColumnNames:
    """Return the columns of a step's rows; () if they are unknown. It can read headers of files.

    Args:
        known: the columns of some steps. It gets those that are found.
    """
    found = {} if known is None else known

    def of_step(step: steps.Step, depth: int) -> ColumnNames:
        if step not in found:
            found[step] = () if depth > DEPTH_MAX else derive(step, depth + 1)
        return found[step]

    def derive(step: steps.Step, depth: int) -> ColumnNames:
        operation = getattr(step, "operation", None)
        function = getattr(operation, "function", None)
        if isinstance(step, steps.ReadStep):
            return _unite([source.column_names() for source in step.sources])
        if isinstance(step, steps.ConcatStep):
            return _unite([of_step(earlier, depth) for earlier in step.inputs])
        if isinstance(function, MergeRows):
            left, right = (of_step(side, depth) for side in step.inputs[0].inputs)
            added = (name for _, name in name_right_columns(left, right, function.shared))
            return (*left, *added) if left and right else ()
        if isinstance(function, rows.SelectColumns):
            return function.names
        if isinstance(function, rows.AssignColumns):
            earlier = of_step(step.inputs[0], depth)
            return _unite([earlier, function.names]) if earlier else ()
        if isinstance(function, rows.GroupAsRow) and isinstance(step.inputs[0], steps.ReduceStep):
            keys = (function.key,) if isinstance(function.key, str) else function.key
            return (*keys, *(figure.name for figure in step.inputs[0].reduce.figures))
        keeps_rows = (
            isinstance(step, _KEEPING_STEPS)
            or isinstance(operation, plan.FilterItems)
            or getattr(operation, "method", "") == "filter"
            or getattr(step, "how", "") in ("semi", "anti")
        )
        return of_step(step.inputs[0], depth) if keeps_rows else ()

    return of_step(last, 0)


def _unite(parts: list[ColumnNames]) -> ColumnNames:
    return tuple(dict.fromkeys(name for names in parts for name in names))


def read_columns(data: Any) -> ColumnNames:
    """Return the names in the header, the schema or the first row of an input; () if it has none.

    Nothing is taken from an iterator or a pipe.
    """
    if isinstance(data, list | tuple):
        return tuple(data[0]) if data and isinstance(data[0], Mapping) else ()
    given = tuple(
        getattr(data, "column_names" if hasattr(type(data), "column_names") else "columns", ())
    )
    if given or not isinstance(data, Files):
        return given
    with no_warnings(), suppress(InputError, OSError):  # the job reads the files, and reports these
        files = describe_input(data, skip_unreadable=True)
        assert isinstance(files, FileInput)
        for path in files.paths[:FILES_MAX]:
            if path not in files.pipes and (names := _read_names(files, path)):
                return tuple(names)
    return ()


def _read_names(files: FileInput, path: str) -> ColumnNames:
    with open_input(path, files) as (file, whole, _):
        if whole.end and get_record_kind(files.format).is_table:
            from map_reduce.readers.tables.files import open_table
            from map_reduce.readers.tables.partition_columns import parse_partition_columns

            names = open_table(file, whole, ()).names  # type: ignore[arg-type]  # or a remote one
            return (*names, *parse_partition_columns(whole.path, None, names))
    with closing(read_text_streams(whole, BEGINNING_BYTES)) as texts:
        for text in texts:
            if text.format.rows.columns:
                return text.format.rows.columns
            for block in to_blocks((text,)):
                return read_columns([record for _, record, *_ in block.records(len(block.data))])
    return ()
