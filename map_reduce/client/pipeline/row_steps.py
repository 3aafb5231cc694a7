"""Builds the column steps, ``aggregate`` and mixed-direction sorts out of simpler steps.

=================== ===========================================================================
select, assign      a map
drop, rename        a map
with_column         a map that checks the rows, and a step with calls
aggregate           a map to (key, values), a reduction, and a map to rows. Without a key, an
                    extra pair ensures that the single group exists
sort                a sort by a key whose descending parts compare in reverse
=================== ===========================================================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.calls import CallPolicy
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.arguments import (
    as_default,
    check_count,
    check_function,
    check_key,
    find_user_line,
    name_call,
)
from map_reduce.client.pipeline.named_columns import ANY_COLUMN, OpenSource, as_rows
from map_reduce.client.pipeline.text_columns import TextColumns, find_ranked_columns
from map_reduce.errors import ConfigError, FunctionError, shown
from map_reduce.execution.pipeline import rows, spreading
from map_reduce.execution.pipeline.rows import ValueSource
from map_reduce.plan import plan
from map_reduce.reducers.dicts import check_reducer
from map_reduce.reducers.figures import (
    NO_ROW,
    AggregateIncludingNone,
    CellChecks,
    Figure,
    FiguresReducer,
)

_EXAMPLE = 'total=("amount", reducers.sum)'

_CALL_ARGUMENTS = (
    "concurrency",
    "retry",
    "version",
    "dedupe",
    "calls_max",
    "default",
    "batch_size",
)


def select(
    last: steps.Step, names: Sequence[Any], columns: Mapping[str, Any], open_source: OpenSource
) -> steps.Step:
    """Return the step of ``select(*names, **columns)``."""
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(
                f"select needs names of columns, not {shown(name)}; pass them separately, as in "
                'select("a", "b") or select(*names), and give a function a name: select(c=function)'
            )
    if not (names or columns):
        raise ConfigError('select needs at least one column, as in select("a", c=function)')
    all_names = _check_unique("select", (*names, *columns))
    sources = (*names, *(_check_source("select", *column) for column in columns.items()))
    last = as_rows(last, (*sources, ANY_COLUMN), open_source)
    return _map(name_call("select", all_names), last, rows.SelectColumns(all_names, sources))


def assign(last: steps.Step, columns: Mapping[str, Any], open_source: OpenSource) -> steps.Step:
    """Return the step of ``assign(**columns)``."""
    if not columns:
        raise ConfigError("assign needs at least one column, as in assign(c=function)")
    names = tuple(columns)
    sources = tuple(
        _check_source("assign", *column, takes_position=False) for column in columns.items()
    )
    read = tuple(source for index, source in enumerate(sources) if source not in names[:index])
    last = as_rows(last, (*read, ANY_COLUMN), open_source)
    return _map(name_call("assign", names), last, rows.AssignColumns(names, sources))


def with_column(
    last: steps.Step,
    name: str,
    function: Callable[..., Any],
    columns: tuple[str, ...],
    policy: CallPolicy,
    batch_size: int | None,
    default: Any,
    open_source: OpenSource,
) -> steps.Step:
    """Return the last step of ``with_column(name, function, *columns)``."""
    if not columns or not all(isinstance(one, str) for one in (name, *columns)):
        raise ConfigError(
            "with_column needs the new column's name, a function, and the names of the columns "
            'that it gets, as in with_column("label", classify, "title", "text"). For a function '
            "of the whole row, write assign(label=function)"
        )
    step = name_call("with_column", function)
    rule = plan.ResultRule(as_default(default), name, columns if len(columns) > 1 else columns[0])
    if len(columns) > 1:
        function = (
            spreading.adapt_to_tuple_batches(function)
            if batch_size
            else spreading.spread(function, {})
        )
    call = plan.CallItems(function, policy, "map", rule=rule)
    if batch_size is not None:
        size = check_count("batch_size", batch_size, 1)
        call = plan.CallItems(function, replace(policy, per_item=True), "flat_map", size, rule)
    last = as_rows(last, (*columns, ANY_COLUMN), open_source)
    # Always pass a tuple, because the new column would inherit the type of a single named column.
    source: Any = columns
    last = _map(step, last, rows.DeclareColumn((name,), (source,)))
    return steps.ItemStep(step, last.place, (last,), call, is_part=True)


def drop(last: steps.Step, names: Sequence[Any], open_source: OpenSource) -> steps.Step:
    """Return the step of ``drop(*names)``."""
    if not names or not all(isinstance(name, str) for name in names):
        given = f", not {', '.join(map(shown, names))}" if names else ""
        raise ConfigError(
            f'drop needs names of columns{given}; pass them separately, as in drop("a", "b") or '
            "drop(*names)"
        )
    unique = tuple(dict.fromkeys(names))
    last = as_rows(last, (*unique, ANY_COLUMN), open_source)
    return _map(name_call("drop", unique), last, rows.WithoutColumns(unique))


def rename(
    last: steps.Step, given: Any, named: Mapping[str, Any], open_source: OpenSource
) -> steps.Step:
    """Return the step of ``rename(given, **named)``."""
    if isinstance(columns := named.get("columns"), Mapping):
        raise ConfigError(f"rename takes its dict without columns=; write rename({shown(columns)})")
    renamed = {**given, **named} if isinstance(given, Mapping) else {}
    if not renamed or not all(isinstance(name, str) for name in (*renamed, *renamed.values())):
        raise ConfigError(
            'rename needs the old and the new name of each column, as in rename(old="new") or '
            'rename({"Unit Price": "price"})'
        )
    names = tuple(renamed)
    new_names = _check_unique("rename", renamed.values())
    last = as_rows(last, (*names, ANY_COLUMN), open_source)
    return _map(name_call("rename", names), last, rows.RenameColumns(names, new_names))


def aggregate(
    last: steps.Step, by: Any, given: Mapping[str, Any], open_source: OpenSource
) -> steps.Step:
    """Return the last step of ``aggregate(by, **given)``."""
    key_names, key = _parse_key_columns(by)
    if key == () and not given:
        raise ConfigError(
            f'aggregate needs a key or a reducer, as in aggregate("city", {_EXAMPLE})'
        )
    _check_unique("aggregate", (*_as_tuple(key_names), *given))
    sources: list[ValueSource] = []
    aggregates = tuple(_check_aggregate(name, spec, sources) for name, spec in given.items())
    if isinstance(last, steps.GroupStep) and key == ():
        _reject_aggregate_after_group_by(last, sources)

    name = name_call("aggregate", key_names or None)
    place = find_user_line()
    last = as_rows(last, (*_as_tuple(key), *sources, ANY_COLUMN), open_source)
    reducer = FiguresReducer(aggregates, _choose_cell_checks(last, aggregates))
    last = _map(name, last, rows.KeyAndValues(key, tuple(sources)))
    if key == ():
        source = open_source([((), NO_ROW)])
        source.name = "an empty group"
        empty = steps.ReadStep(f"read({source.name})", place, (), (source,), is_part=True)
        last = steps.ConcatStep("concat()", place, (last, empty), is_part=True)
    last = steps.ReduceStep(name, place, (last,), reducer, None, is_part=True)
    as_row = plan.MapItems(rows.GroupAsRow(key_names))
    return steps.ItemStep(f"rows of {name}", place, (last,), as_row, is_part=True)


def _choose_cell_checks(last: steps.Step, aggregates: Sequence[Figure]) -> CellChecks:
    """Return the checks for the aggregates whose columns can be text by mistake."""
    named = {at: one for at, one in enumerate(aggregates) if one.column}
    if not any(one.ranks or one.counts_empty_cells for one in named.values()):
        return CellChecks()
    text = TextColumns(last)
    return CellChecks(
        tuple(at for at, one in named.items() if one.ranks and not text.is_declared(one.column)),
        tuple(
            at
            for at, one in named.items()
            if one.counts_empty_cells and text.can_have_empty_cells(one.column)
        ),
    )


def sort(
    last: steps.Step, key: plan.ItemKey, directions: Sequence[Any], open_source: OpenSource
) -> steps.Step:
    """Return a sort step that has a separate direction for each part of the key."""
    if not directions or any(one not in (True, False) for one in directions):
        raise ConfigError(
            "reverse must be True, False, or a list with one of these for each column, "
            f"got {shown(directions)}"
        )
    name = name_call("sort", key)
    reverse = all(directions)
    has_columns = key is not None and not callable(key)
    if has_columns and len(_as_tuple(key)) != len(directions):
        raise ConfigError(
            f"{name} needs one direction for each column, but reverse is {shown(directions)}"
        )
    last = as_rows(last, key, open_source)
    ranked = find_ranked_columns(last, key)
    inverted = tuple(bool(direction) != reverse for direction in directions)
    if any(inverted) or (not has_columns and len(directions) > 1):
        key = rows.DirectedKey(key, inverted)
    return steps.SortStep(name, find_user_line(), (last,), key, reverse, ranked)


def _reject_aggregate_after_group_by(
    group: steps.GroupStep, sources: Sequence[ValueSource]
) -> None:
    """Reject ``group_by(...).aggregate(...)``, which aggregates all groups into one row.

    An aggregate that uses a function or an index shows that this is intended.
    """
    if all(isinstance(source, str) for source in sources):
        key = [*group.key] if isinstance(group.key, tuple) else group.key
        written = "function" if callable(key) else repr(key)
        raise ConfigError(
            f"aggregate after {group.name} would give one row for all groups together. For one row "
            f"for each group, remove group_by and write aggregate({written}, …). For the number "
            "of groups, write count(). To aggregate the groups themselves, pass a function of the "
            "(key, items) pair, as in aggregate(most=(lambda group: len(group[1]), reducers.max))"
        )


def _map(name: str, last: steps.Step, function: Callable[[Any], Any]) -> steps.Step:
    return steps.ItemStep(name, find_user_line(), (last,), plan.MapItems(function))


def _as_tuple(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)


def _check_unique(method: str, names: Iterable[str]) -> tuple[str, ...]:
    counts = Counter(names)
    for name, count in counts.items():
        if count > 1:
            raise ConfigError(
                f"{method} would give two columns the name {name!r}; give one of them another name"
            )
    return tuple(counts)


def _check_source(method: str, name: str, source: Any, takes_position: bool = True) -> ValueSource:
    if isinstance(source, str) or (takes_position and type(source) is int):
        return source
    if callable(source):
        return check_function(method, source)
    if method == "assign" and name in _CALL_ARGUMENTS:
        raise FunctionError(
            f"assign takes no {name}, since its keywords name columns; write "
            f'with_column("label", function, "text", {name}={shown(source)}). For a column of that '
            f"name with the same value in all rows, write lambda row: {shown(source)}"
        )
    raise FunctionError(
        f"{name!r} in {method} needs a function of the row or the name of a column, not "
        f"{shown(source)}; for the same value in all rows, write lambda row: {shown(source)}"
    )


def _parse_key_columns(
    by: Any,
) -> tuple[str | tuple[str, ...], ValueSource | tuple[ValueSource, ...]]:
    """Return the name and source of the key column, or two tuples if there are several columns."""
    if by is None or (isinstance(by, list | tuple) and not by):
        return (), ()
    if isinstance(by, Mapping):
        parts = list(by.values())
    else:
        parts = list(by) if isinstance(by, list | tuple) else [by]
    if any(isinstance(part, reducers.Reducer) for part in parts):
        raise ConfigError(
            f"by is the key of aggregate, not a reducer such as {shown(by)}; give each aggregate "
            f"a name other than by, as in aggregate(rows=reducers.count, {_EXAMPLE})"
        )
    if isinstance(by, Mapping) and all(isinstance(name, str) for name in by):
        return tuple(by), tuple(_check_source("aggregate", *part) for part in by.items())
    if not callable(by) and any(map(callable, parts)):
        raise FunctionError(
            "a function in the key of aggregate needs a name for its column, as in "
            'by={"city": "city", "year": function}'
        )
    key = check_key("aggregate", by)
    if not isinstance(key, tuple):
        return key if isinstance(key, str) else "key", key
    names = tuple(
        part if isinstance(part, str) else f"key_{index}" for index, part in enumerate(key)
    )
    return names, key


def _check_aggregate(name: str, given: Any, sources: list[ValueSource]) -> Figure:
    """Validate and return an aggregate. Append its source to ``sources``, if not already there."""
    source = None
    reducer = given
    if isinstance(given, tuple | list):
        if len(given) != 2 or isinstance(given[0], reducers.Reducer) or given[0] is None:
            raise FunctionError(
                f"the aggregate {name!r} must be a reducer or a (column, reducer) pair, as in "
                f"{_EXAMPLE}, got {shown(given)}"
            )
        source = _check_source("aggregate", name, given[0])
        reducer = given[1]
    reducer = check_reducer(f"the reducer of the aggregate {name!r}", reducers.as_reducer(reducer))
    check_function("aggregate", reducer)
    if source is None and reducer is reducers.count:
        return Figure(name, reducer, None, skips_none=False, column="")
    if source not in sources:
        sources.append(source)
    column = source if isinstance(source, str) else ""
    skips_none = source is not None and not isinstance(given, AggregateIncludingNone)
    return Figure(name, reducer, sources.index(source), skips_none, column)
