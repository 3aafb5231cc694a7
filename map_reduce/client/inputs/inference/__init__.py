"""Infers the format of a job's files before the job starts, and reports it to the user.

This package runs in the script. Start with :func:`with_columns`, which turns bare paths into a
table (``tables.py``). :func:`recognise_inputs` samples the files for properties that no task can
determine from its own split (``samples.py``, ``decimal_marks.py``, ``column_types.py``).
``notices.py`` and ``selection_notices.py`` report the outcome. The rules
that detect a file's format are in ``readers/detection/``.

**Table detection is frozen** (decision 0021), because each heuristic that reads one more file
correctly misreads another. A new case gets a clear error or an argument, not another rule.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, TypeVar, cast

from map_reduce.client.inputs.inference.notices import KINDS_WITH_PARTS
from map_reduce.client.inputs.kinds import AnyInput, FileInput, find_cell_rules
from map_reduce.files import Files
from map_reduce.maps import Fields
from map_reduce.session.cluster import Session

if TYPE_CHECKING:
    from map_reduce.client.inputs.inference.column_types import Inferences

SomeInput = TypeVar("SomeInput", bound=AnyInput)

_inferences: ContextVar[Inferences | None] = ContextVar("inferences", default=None)


def with_columns(data: Any, names: Sequence[str]) -> Any:
    """Convert file paths to a table input if the job selects the columns ``names`` from them."""
    first = data[0] if isinstance(data, list | tuple) and data else data
    if not (names and isinstance(first, str | os.PathLike | Files)):
        return data
    # Imported lazily, because it loads the file readers.
    from map_reduce.client.inputs.inference.tables import as_table

    return as_table(data, names)


def with_binary_format(data: Any) -> Any:
    """Convert bare paths to ``Parquet`` or ``Excel`` if they refer to files in that format."""
    first = data[0] if isinstance(data, list | tuple) and data else data
    if not isinstance(first, os.PathLike) and not isinstance(data, str):
        return data
    from map_reduce.readers.detection.names import detect_format_from_name

    named = detect_format_from_name(re.sub(r"(?<=\w)\?\w+=.*|/+$", "", os.fsdecode(first)))
    if named not in ("parquet", "excel"):
        return data
    # Imported lazily, because it loads the file readers.
    from map_reduce.client.inputs.inference.tables import as_binary_table

    return as_binary_table(data, named)


@contextmanager
def shared_inference() -> Iterator[None]:
    """Infer each input's types only once, for an action that needs them for its schema too."""
    token = _inferences.set({})
    try:
        yield
    finally:
        _inferences.reset(token)


def with_types(session: Session | None, source: SomeInput) -> SomeInput:
    """Resolve the column types of a typed CSV input. Return any other input unchanged."""
    cells = source.format.rows.cells if isinstance(source, FileInput) else None
    if cells is None or cells.is_settled:
        return source
    # Imported lazily, because it loads the code that samples files.
    from map_reduce.client.inputs.inference.column_types import resolve_column_types

    files = cast("FileInput", source)
    return cast("SomeInput", resolve_column_types(session, files, _inferences.get()))


def list_inferred_types(sources: Iterable[object]) -> tuple[str, ...]:
    """Return the equivalent ``types={…}`` argument for each input whose types were inferred."""
    found = []
    for cells in map(find_cell_rules, sources):
        if cells is not None and cells.is_inferred:
            # Imported lazily, because few jobs need it.
            from map_reduce.readers.csv.cell_types import format_types

            found.append(format_types(cells.types))
    return tuple(found)


def check_partition_usage(data: AnyInput, functions: tuple[object, ...]) -> None:
    """Raise ConfigError if the functions compare a typed partition column with text."""
    if isinstance(data, FileInput) and data.format.rows.found_partitions:
        # Imported lazily, because few jobs need it.
        from map_reduce.client.inputs.inference.partition_usage import check_partition_comparisons

        check_partition_comparisons(data, functions)


def recognise_inputs(
    session: Session | None, sources: Sequence[AnyInput], function: Any = None
) -> tuple[list[AnyInput], Any]:
    """Sample the input files, and return the inputs and map function adjusted to the findings.

    The findings are reported to the user through ``session``.
    """
    sources = [with_types(session, source) for source in sources]
    has_findings = any(
        one.format.rows.kind == "csv"
        or (one.found_format and one.format.rows.kind not in KINDS_WITH_PARTS)
        for one in sources
        if isinstance(one, FileInput)
    )
    needs_mark = type(function) is Fields and function.is_number and not function.decimal
    if not (has_findings or needs_mark):
        return [*sources], function
    # Imported lazily, because few jobs need it.
    from map_reduce.client.inputs.inference.samples import adapt_inputs_to_samples

    return adapt_inputs_to_samples(session, sources, function)
