"""Rewrites the steps of a pipeline so that unused columns are neither read nor stored.

The *need* of a step is the set of parts of its items that later steps can use, written as paths:
``("a",)`` is a column, ``(0, "a")`` is that column in the left row of a pair, and ``()`` is the
whole item. Needs flow from the action back to the sources. A step that this module does not
recognise needs whole items. With ``on_bad_record``, ``feed_pruning.py`` decides which tasks omit
the unused columns.

A name can refer to a column with a different name: another spelling, the column ``user`` for
``user.id``, or ``a`` for ``a_right``. In addition, whether a merge renames a column depends on the
other side. Columns are therefore kept or omitted by their *stem*, which all these names share.

A source is told which columns to omit rather than which to read, so a column that only some files
have is still read. If a step names a column that is missing from its rows, it receives all columns,
so that its error can list them.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from functools import cached_property, lru_cache
from typing import Any, cast

from msgspec.structs import replace

from map_reduce.analysis.bytecode import KeyPath, RowUnion
from map_reduce.analysis.column_usage import ColumnUsageAnalysis, find_union
from map_reduce.client.inputs.kinds import AnyInput, FileInput
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_schema
from map_reduce.client.pipeline.planning.mixed_columns import check_concatenated_columns
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.pipeline.steps import Step
from map_reduce.errors import shortened
from map_reduce.execution.joins.merged_rows import ColumnNames, MergeRows
from map_reduce.execution.pipeline import rows
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.plan import plan
from map_reduce.util.column_names import find_name, fold_name
from map_reduce.util.schema import UNKNOWN, Schema

LISTED_CHARACTERS_MAX = 300

_SELECT_FIRST = "to read fewer, put select(…) with the columns that you need before that step"
_NAME_COLUMNS = f'{_SELECT_FIRST}, or let its function use the row only as in row["name"]'

Need = dict[KeyPath, tuple[str, str]]
"""The parts of an item that later steps read, as ``{path: (step name, hint)}``.

The hint tells the user how to avoid reading that part.
"""

_KEEPING_STEPS = (steps.SampleStep, steps.ConcatStep, steps.RebalanceStep, steps.LimitStep)
_KEEPING_COLUMNS = (MergeRows, rows.AssignColumns, rows.WithoutColumns, rows.RenameColumns)
_MAKING_ROWS = (*_KEEPING_COLUMNS, rows.SelectColumns, rows.GroupAsRow)
_STORING_STEPS = (steps.JoinStep, steps.SortStep, steps.DistinctStep)


class PrunedSource(PipelineSource):
    """A view of a table source that omits some columns, for one run.

    All state is shared with the underlying source.

    Args:
        note: lines for ``explain``.
        whole_for: the reason why only some feeds omit the columns, or "" if all do.
        skips: whether bad rows are reread in full, which requires the input to keep all columns.
    """

    def __init__(
        self,
        whole: PipelineSource,
        unread: tuple[str, ...],
        *note: str,
        whole_for: str = "",
        skips: bool = False,
    ) -> None:
        self._whole = whole
        self.unread = unread
        self._note = note
        self._is_pruned_by_feeds = skips or bool(whole_for)
        self._whole_for = whole_for

    def __getattr__(self, name: str) -> Any:
        return getattr(self._whole, name)

    def describe(self, *arguments: Any, **named: Any) -> AnyInput:
        return self._prune(self._whole.describe(*arguments, **named))

    def describe_beginning(self, skip_unreadable: bool) -> AnyInput:
        return self._prune(self._whole.describe_beginning(skip_unreadable))

    def describe_columns(self, feed: plan.Feed) -> tuple[str, ...]:
        if self._whole_for and not feed.unread:
            return (
                f"all columns, needed by {self._whole_for}",
                "to read fewer, put select(…) with the columns that you need after the read",
            )
        return self._note

    def _prune(self, data: AnyInput) -> AnyInput:
        is_pruned = self.unread and not self._is_pruned_by_feeds and isinstance(data, FileInput)
        return cast(FileInput, data).with_rows(unread=self.unread) if is_pruned else data


def prune_columns(
    last: Step, action: Step, *, shows_items: bool, whole_for: str, skips: bool = False
) -> Step:
    """Return a step equivalent to ``last`` that omits the columns that the action cannot observe.

    Args:
        shows_items: whether the action's result depends on more than the number of items.
        whole_for: the reason why stored rows must keep all columns, or "".
        skips: whether bad records are skipped.
    """
    ordered = steps.topological_order(last)
    pruner = _Pruner(ordered, whole_for=whole_for, skips=skips)
    pruner.compute_required_paths({(): (action.name, _SELECT_FIRST)} if shows_items else {})
    check_concatenated_columns(ordered, pruner.is_column_used)
    return pruner.rewrite()


def replaces_rows(step: Step) -> bool:
    """Return whether a map's output contains only the input columns that the map itself reads."""
    function = step.function
    return not isinstance(function, _KEEPING_COLUMNS) and _find_union(step) is None


class _Pruner:
    def __init__(self, ordered: list[Step], *, whole_for: str, skips: bool) -> None:
        self._skips = skips
        self._whole_for = whole_for
        self.needs: defaultdict[Step, Need] = defaultdict(dict)
        self._steps = ordered
        self._consumers = Counter(earlier for step in ordered for earlier in step.inputs)
        self._input_needs: dict[Step, list[Need]] = {}
        self._reads = [step for step in ordered if isinstance(step, steps.ReadStep)]
        sent = (part for step in ordered for part in (step.item_operation, *step.keys_and_reducers))
        self._functions = ColumnUsageAnalysis(sent)

    @cached_property
    def _columns(self) -> dict[Step, ColumnNames]:
        """The column names of each step that derives from tables, or () if they are unknown."""
        known: dict[Step, Schema] = {
            read: UNKNOWN for read in self._reads if not all(map(_is_table, read.sources))
        }
        return {step: find_schema(step, known, with_types=False).names for step in self._steps}

    @cached_property
    def _row_union_steps(self) -> dict[Step, RowUnion]:
        """The map steps that merge rows into a new row, and so pass their columns through."""
        if all(_find_union(step) is None for step in self._steps):
            # Finding the columns would list the input's files.
            return {}
        unions: dict[Step, RowUnion] = {}
        # For each step, the paths in its items that are known to hold a dict or None.
        dicts: dict[Step, set[KeyPath]] = {}
        for step in self._steps:
            inputs = [dicts[earlier] for earlier in step.inputs]
            if (union := _find_union(step)) is not None and union.operands <= inputs[0]:
                unions[step] = union
            if isinstance(step, steps.ReadStep):
                dicts[step] = {()} if self._columns[step] else set()
            elif isinstance(step, steps.JoinStep):
                pairs = {(side, *path) for side in (0, 1) for path in inputs[side]}
                dicts[step] = inputs[0] if step.how in ("semi", "anti") else pairs
            elif _keeps_items(step):
                dicts[step] = set.intersection(*inputs)
            else:
                makes_rows = step in unions or isinstance(step.function, _MAKING_ROWS)
                dicts[step] = {()} if makes_rows else set()
        return unions

    def compute_required_paths(self, of_action: Need) -> None:
        self.needs[self._steps[-1]] = of_action
        for step in reversed(self._steps):
            passed = self._propagate_required_paths(step, self.needs[step])
            self._input_needs[step] = [
                need if () in need else {**self._find_paths_read(step, side), **need}
                for side, need in enumerate(passed)
            ]
            for earlier, need in zip(step.inputs, self._input_needs[step], strict=True):
                self.needs[earlier].update(need)

    def is_column_used(self, step: Step, name: str) -> bool:
        """Return whether later steps can use the column ``name`` of a step's rows."""
        need = self.needs[step]
        return not all(map(_is_column, need)) or name not in _select_unused_columns(
            ["", name], need
        )

    def _propagate_required_paths(self, step: Step, need: Need) -> list[Need]:
        """Return the paths needed from each input of ``step``, given those needed from its
        output."""
        if isinstance(step, steps.JoinStep):
            if step.how in ("semi", "anti"):
                return [need, {}]
            return [dict(_select_paths_for_side(need, side)) for side in (0, 1)]
        function = step.function
        if isinstance(function, rows.RenameColumns):
            # Keep any column that already has one of the new names, so that rename can report the
            # conflict.
            need = {**{(name,): (step.name, "") for name in function.new_names}, **need}
        if step in self._row_union_steps or isinstance(function, _KEEPING_COLUMNS):
            parts = self._row_union_steps[step].parts if step in self._row_union_steps else [()]
            columns = {path if _is_column(path) else (): by for path, by in need.items()}
            return [{(*part, *path): by for part in parts for path, by in columns.items()}]
        return [need if _keeps_items(step) else {} for _ in step.inputs]

    def _find_paths_read(self, step: Step, side: int) -> Need:
        """Return the paths that a step itself reads from one of its inputs."""
        function = step.function
        keys = self._list_keys(step, side)
        if step in self._row_union_steps:
            paths = self._functions.find(function, self._row_union_steps[step])
        else:
            paths = {path for key in keys for path in self._find_paths(key)}
        where = f"{step.name} at {step.place}"
        by = where, _NAME_COLUMNS if any(map(callable, keys)) else _SELECT_FIRST
        if () in paths:
            return {(): by}
        assigned = function.names[:-1] if isinstance(function, rows.AssignColumns) else ()
        need = dict.fromkeys(paths, by)
        for path in paths:
            if isinstance(name := path[-1], str) and name not in assigned:
                need |= self._find_columns_for_error(step.inputs[side], path[:-1], name, where)
        return need

    def _list_keys(self, step: Step, side: int) -> list[Any]:
        """Return the keys and functions that a step applies to the items of an input."""
        if isinstance(step, steps.JoinStep):
            return [step.keys[side]]
        if isinstance(step, steps.CountStep | steps.SortStep | steps.DistinctStep):
            return [step.key]
        if isinstance(step, _KEEPING_STEPS):
            return [None] if self._runs_in_upstream_job(step) else []
        if step.argument_columns is not None:
            return [step.argument_columns]
        operation = step.item_operation
        # dedupe compares whole items: with fewer columns, different rows would share a call.
        is_call = type(operation) is plan.CallItems and not (
            operation.batch_size or operation.policy.dedupe
        )
        takes_items = type(operation) in (plan.MapItems, plan.FilterItems, plan.FlatMapItems)
        return [step.function if is_call or takes_items else None]

    def _runs_in_upstream_job(self, step: Step) -> bool:
        """Return whether a step runs in a separate job, and is here only for ``explain``.

        Such a step receives whole items.
        """
        if not isinstance(step, steps.LimitStep):
            return step.name == "persist()"
        from map_reduce.client.pipeline.upstream_runs import needs_upstream_job

        return needs_upstream_job(step, self._consumers)

    def _find_paths(self, key: Any) -> Iterator[KeyPath]:
        if isinstance(key, str | int):
            yield (key,)
        elif isinstance(key, tuple):
            yield from (path for part in key for path in self._find_paths(part))
        elif isinstance(key, rows.NewColumns):
            yield from self._find_paths(key.sources)
        elif isinstance(key, rows.WithoutColumns | rows.RenameColumns):
            yield from self._find_paths(key.names)
        elif isinstance(key, rows.KeyAndValues):
            yield from self._find_paths((key.key, key.sources))
        elif isinstance(key, rows.DirectedKey):
            yield from self._find_paths(key.key)
        elif not isinstance(key, MergeRows):
            yield from self._functions.find(key)

    def _find_columns_for_error(self, step: Step, path: KeyPath, name: str, by: str) -> Need:
        """Return the columns to keep so that an error about the missing column ``name`` is helpful.

        ``path`` is the location of the row within the step's items.
        """
        known = self._find_columns(step)
        if any(find_name(part, known) for part in _list_prefixes(name)):
            return {}
        if known:
            return {path: (f"{by}, whose rows have no column {name!r}", "")}
        names = [column for read in self._reads for column in self._columns[read]]
        return {(*path, close): (by, "") for close in get_close_matches(name, names, 1)}

    def _find_columns(self, step: Step) -> ColumnNames:
        """Return the columns of a step's rows, or of both rows of its pairs; () if unknown."""
        if isinstance(step, steps.JoinStep) and step.how not in ("semi", "anti"):
            left, right = (self._columns[side] for side in step.inputs)
            return (*left, *right) if left and right else ()
        return self._columns[step]

    def rewrite(self) -> Step:
        # If rows must stay whole, do not insert steps that drop columns. They would change cache
        # keys, and the items shown in bad records.
        narrows = not self._whole_for
        sources = self._prune_sources()
        new: dict[Step, Step] = {}
        # For each step, the columns that have already been dropped from its rows.
        gone: dict[Step, set[str]] = {}
        for step in self._steps:
            if isinstance(step, steps.ReadStep):
                own = tuple(sources.get(source, source) for source in step.sources)
                new[step] = replace(step, sources=own)
                gone[step] = {name for source in own for name in source.unread}
                continue
            inputs = []
            gone[step] = set()
            for side, earlier in enumerate(step.inputs):
                dropped: tuple[str, ...] = ()
                if narrows and _may_store_input(step, side):
                    need = self._input_needs[step][side]
                    dropped = self._list_unused(earlier, need, gone[earlier])
                inputs.append(_add_drop_columns_step(new[earlier], dropped))
                gone[step].update(gone[earlier], dropped)
            new[step] = replace(step, inputs=tuple(inputs))
            if narrows and self._consumers[step] > 1 and _is_fused(step):
                dropped = self._list_unused(step, self.needs[step], gone[step])
                new[step] = _add_drop_columns_step(new[step], dropped)
                gone[step].update(dropped)
        return new[self._steps[-1]]

    def _list_unused(self, step: Step, need: Need, gone: set[str]) -> tuple[str, ...]:
        """Return the columns that are still in a step's rows but are not needed."""
        if not all(map(_is_column, need)):
            return ()
        names = [name for name in self._columns[step] if name not in gone]
        return _select_unused_columns(names, need)

    def _prune_sources(self) -> dict[steps.SourceFacts, PrunedSource]:
        readers: dict[Any, list[steps.ReadStep]] = defaultdict(list)
        for read in self._reads:
            for source in filter(_is_table, read.sources):
                readers[source].append(read)
        return {source: self._prune_source(source, reads) for source, reads in readers.items()}

    def _prune_source(self, source: PipelineSource, reads: list[steps.ReadStep]) -> PrunedSource:
        need = {path: by for read in reads for path, by in self.needs[read].items()}
        for path, (by, hint) in need.items():
            if not _is_column(path):
                return PrunedSource(
                    source, (), *filter(None, (f"all columns, needed by {by}", hint))
                )
        is_alone = len(reads[0].sources) == 1
        names = self._columns[reads[0]] if is_alone else source.schema(with_types=False).names
        unread = _select_unused_columns(names, need)
        if not unread:
            return PrunedSource(source, (), "all columns")
        read = [name for name in names if name not in unread]
        listed = shortened(", ".join(read), LISTED_CHARACTERS_MAX)
        note = f"{len(read)} of {len(names)} columns: {listed}"
        return PrunedSource(source, unread, note, whole_for=self._whole_for, skips=self._skips)


def _find_union(step: Step) -> RowUnion | None:
    is_map = type(step.item_operation) is plan.MapItems
    return find_union(step.function) if is_map else None


def _keeps_items(step: Step) -> bool:
    """Return whether a non-join step leaves items unchanged, or only fills a declared column."""
    is_keeping = isinstance(step, (*_KEEPING_STEPS, *_STORING_STEPS))
    return is_keeping or step.is_filter or step.argument_columns is not None


def _is_table(source: steps.SourceFacts) -> bool:
    return source.is_table


def _is_column(path: KeyPath) -> bool:
    """Return whether a path selects a single named column of a row."""
    return bool(path) and not isinstance(path[0], int)


def _select_paths_for_side(need: Need, side: int) -> Iterator[tuple[KeyPath, tuple[str, str]]]:
    """Yield the needed paths that refer to one side of a pair.

    A path that starts with a column name refers to both sides.
    """
    for path, by in need.items():
        if not path or not isinstance(path[0], int):
            yield path, by
        elif path[0] % 2 == side:
            yield path[1:], by


def _select_unused_columns(names: Iterable[Any], need: Need) -> tuple[str, ...]:
    """Return the column names that no needed path can refer to.

    If all columns are unused, the first is omitted from the result, so that rows are never empty.
    """
    stems = _find_stems(need)
    names = [*names]
    unseen = tuple(
        name for name in names if isinstance(name, str) and _column_name_stem(name) not in stems
    )
    return unseen[len(unseen) == len(names) :]


def _find_stems(need: Need) -> set[str]:
    wanted = (path[0] for path in need if isinstance(path[0], str))
    return {_column_name_stem(part) for name in wanted for part in _list_prefixes(name)}


def _list_prefixes(name: str) -> list[str]:
    return [name, *(name[:index] for index, letter in enumerate(name) if letter == ".")]


@lru_cache(maxsize=1 << 12)
def _column_name_stem(name: str) -> str:
    return re.sub(r"(?:right|[_\s])+$", "", fold_name(name))


def _may_store_input(step: Step, side: int) -> bool:
    """Return whether a step might store the items of the given input."""
    is_only_keys = side == 1 and step.join_kind in ("semi", "anti")
    return isinstance(step, _STORING_STEPS) and not is_only_keys


def _is_fused(step: Step) -> bool:
    """Return whether an operation can be appended to this step without adding a stage."""
    is_call = isinstance(step.item_operation, plan.CallItems)
    return isinstance(step, steps.ItemStep | steps.JoinStep) and not is_call


def _add_drop_columns_step(step: Step, names: tuple[str, ...]) -> Step:
    if not names:
        return step
    return steps.ItemStep(steps.HELPER, step.place, (step,), plan.MapItems(DropColumns(names)))
