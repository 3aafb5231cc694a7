"""Makes a pipeline read its files as tables if its first step refers to columns by name."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, cast

from msgspec.structs import replace

from map_reduce import maps
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.errors import ConfigError
from map_reduce.files import Csv, Files
from map_reduce.plan import plan

OpenSource = Callable[[Any], PipelineSource]

ANY_COLUMN = "\0"
"""A placeholder column name for steps that need rows but do not name any column.

No file has a column with this name. A file is therefore read as a table only if its extension or
format indicates one, and other text files are still read as lines.
"""

_DEPTH_MAX = 100
"""Maximum number of steps to trace back towards the source, since a loop can add thousands."""

_PASS_THROUGH = steps.SampleStep | steps.ConcatStep | steps.RebalanceStep | steps.LimitStep
"""Steps that neither inspect nor change their items."""


def reject_table_read_as_lines(last: steps.Step) -> None:
    """Raise ConfigError if the items are the raw lines of a table that was given as a bare path."""
    for source in _list_unchanged_sources(last):
        if (table := _detect_table(source)) is not None:
            raise ConfigError(
                f"{source.name} is a table, but would be read as lines of text, with one value per "
                f"line. For rows with columns, write read({type(table).__name__}(…)). To keep the "
                "lines, write read(Files(…))"
            )


def reject_count_of_csv_lines(last: steps.Step) -> None:
    """Raise ConfigError if the items are the lines of a CSV file, which are more than its rows."""
    for source in _list_unchanged_sources(last):
        # Detection lists and samples the files, so skip it for logs and other text files.
        is_named_like_csv = re.search(r"\.[ct]sv\b", source.name, re.IGNORECASE)
        if is_named_like_csv and isinstance(_detect_table(source), Csv):
            raise ConfigError(
                f"{source.name} is read as lines of text, so the count would include any header. "
                "To count its rows, write read(Csv(…)). To count its lines, write read(Files(…))"
            )


def _list_unchanged_sources(last: steps.Step) -> list[PipelineSource]:
    """Return the pipeline's sources if its items are their records, and otherwise no sources."""
    ordered = steps.topological_order(last)
    kinds = _PASS_THROUGH | steps.ReadStep | steps.PersistStep
    if not all(isinstance(step, kinds) for step in ordered):
        return []
    return cast("list[PipelineSource]", steps.list_sources(ordered))


def _detect_table(source: PipelineSource) -> Files | None:
    """Return the input that would give the rows of a bare path, or None if it is not a table."""
    table = None if isinstance(source.data, Files) else source.as_table([ANY_COLUMN])
    # The format of a pipe is unknown, because it cannot be sampled.
    return table if table is not None and table._found_format else None


def with_table_inputs(step: steps.Step, open_source: OpenSource) -> steps.Step:
    """Return the step, with its inputs read as tables if it refers to columns by name."""
    keys: tuple[Any, ...] = (step.item_key,) * len(step.inputs)
    if isinstance(step, steps.JoinStep):
        keys = step.keys
    elif isinstance(step, steps.ItemStep) and isinstance(step.operation, plan.ApplyReadyMade):
        keys = (maps.column_names(step.operation.ready_made),)
    inputs = zip(step.inputs, keys, strict=True)
    return replace(step, inputs=tuple(as_rows(each, key, open_source) for each, key in inputs))


def as_rows(step: steps.Step, key: Any, open_source: OpenSource, depth: int = 0) -> steps.Step:
    """Return a variant of ``step`` that yields rows instead of lines.

    This applies only if ``key`` contains column names, and no function has processed the lines yet.
    Otherwise return ``step`` unchanged.
    """
    parts = key if isinstance(key, tuple) else (key,)
    names = [part for part in parts if isinstance(part, str)]
    if not names or depth > _DEPTH_MAX:
        return step
    if isinstance(step, steps.ReadStep):
        sources = tuple(
            source if (table := source.as_table(names)) is None else open_source(table)
            for source in cast("tuple[PipelineSource, ...]", step.sources)
        )
        return step if sources == step.sources else replace(step, sources=sources)
    if isinstance(step, steps.PersistStep):
        kept, [lines] = step.persisted, step.inputs
        if not kept.of_rows and (rows := as_rows(lines, key, open_source, depth + 1)) is not lines:
            kept.of_rows = replace(step, inputs=(rows,), persisted=type(kept)())
        return kept.of_rows or step
    if not isinstance(step, _PASS_THROUGH):
        return step
    inputs = {each: as_rows(each, key, open_source, depth + 1) for each in {*step.inputs}}
    is_same = all(old is new for old, new in inputs.items())
    return step if is_same else replace(step, inputs=tuple(inputs[each] for each in step.inputs))
