"""Decides whether ``map-reduce run`` reads lines or rows, and how their fields are parsed."""

from __future__ import annotations

import argparse
from typing import Any

from map_reduce.cli.expressions import Notation
from map_reduce.cli.input_flags import INPUT_FLAGS, files_from_flags
from map_reduce.cli.query import Query
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import ConfigError
from map_reduce.files import INPUT_FORMATS
from map_reduce.readers.detection.names import detect_format_from_name
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import no_warnings
from map_reduce.util.written_numbers import UNKNOWN


def load_query(options: argparse.Namespace, recognised: str = UNKNOWN) -> Query:
    """Build the query from the flags. If the records are lines, ``--separator`` splits fields."""
    has_lines = options.input_format in (None, "lines") and options.separator is not None
    separator = options.separator.replace("\\t", "\t") if has_lines else None
    if options.decimal not in (None, ".", ","):
        raise ConfigError(f"--decimal must be '.' or ',', got {options.decimal!r}")
    return Query(options, Notation(separator, options.decimal, recognised))


def apply_detected_decimal_mark(
    session: Session,
    options: argparse.Namespace,
    query: Query,
    files: Any,
    *,
    is_paid: bool = False,
) -> Query:
    """Detect the decimal mark in a sample of the input, and return a query that uses it."""
    # The mark is part of the cache keys of paid calls, so it must not depend on further fields.
    columns = query.list_number_fields(with_operands=not is_paid)
    if options.decimal or not columns:
        return query
    # This is imported lazily, because few jobs need it.
    from map_reduce.client.inputs.inference.samples import detect_decimal_mark

    # The job lists the files again, and would repeat any warnings.
    with no_warnings():
        described = describe_input(files, skip_unreadable=options.on_bad_record != "fail")
    assert isinstance(described, FileInput)
    mark = detect_decimal_mark(session, described, columns)
    return load_query(options, mark) if mark else query


def choose_input(options: argparse.Namespace, query: Query) -> Any:
    """Return the query's input. Raises ConfigError if a flag does not apply to the input format."""
    paths = ["/dev/stdin" if path == "-" else path for path in options.files]
    flags = {name: getattr(options, name) for name in INPUT_FLAGS}
    format = options.input_format or ("lines" if options.types is None else "csv")
    if options.input_format is None and (query.uses_column_names or _needs_rows(options, query)):
        # This is imported lazily, because reading lines does not need it.
        from map_reduce.client.inputs.inference.tables import as_table

        files = files_from_flags(format, paths, options.encoding, {"members": options.members})
        table = as_table(files, query.column_names)
        given = {name for name, value in flags.items() if value is not None}
        formats = {kind: name for name, kind in INPUT_FORMATS.items() if name != "lines"}
        if given <= {"members"}:
            return table
        # --sheet and --array already imply a format.
        if given.isdisjoint(("sheet", "array")):
            format = formats.get(type(table), "csv")
    elif format == "lines" and query.splits_lines:
        flags["separator"] = None
    if format != "csv" and not query.is_passthrough:
        # The query applies the decimal mark itself.
        flags["decimal"] = None
    return files_from_flags(format, paths, options.encoding, flags)


def _needs_rows(options: argparse.Namespace, query: Query) -> bool:
    """Return whether a query that only prints or counts records must read rows instead of lines."""
    if not query.is_passthrough:
        return False
    wants_rows = options.table or options.tsv or options.csv or options.json or options.format
    format = detect_format_from_name(options.files[0])
    return format in ("parquet", "excel") or (
        format not in ("", "lines") and bool(wants_rows or options.reduce or options.partition_by)
    )
