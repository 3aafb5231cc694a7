"""A sample of each input file format. Add one here when you add a format."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import NamedTuple

from map_reduce import Csv, Excel, Files, JsonArray, JsonLines, Parquet, TextRecords, WholeFiles
from map_reduce.files import TableOfAnyKind


class Sample(NamedTuple):
    """Describes how to write a list of names as records in one file format, and read them back."""

    input_format: str
    of: Callable[[list[str]], bytes]
    files: Callable[..., Files]
    flags: tuple[str, ...] = ()
    is_whole: bool = False
    """Whether a small file is read as a single record."""

    is_splittable: bool = True
    """Whether a large file can be split across workers."""


def lines(form: str) -> Callable[[list[str]], bytes]:
    """Return a function that repeats the template ``form`` for each name, replacing ``%``."""
    return lambda names: "".join(form.replace("%", name) for name in names).encode()


def table(names: list[str]) -> bytes:
    import pyarrow as pa
    import pyarrow.parquet as pq

    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"name": names, "x": [*range(len(names))]}), sink, row_group_size=300)
    return bytes(sink.getvalue())


def workbook(names: list[str]) -> bytes:
    import openpyxl

    book, sink = openpyxl.Workbook(write_only=True), io.BytesIO()
    sheet = book.create_sheet()
    for row in [("name", "x"), *((name, 1) for name in names)]:
        sheet.append(row)
    book.save(sink)
    return sink.getvalue()


SAMPLES = {
    "lines": Sample("lines", lines("%\n"), Files),
    "csv": Sample("csv", lambda names: b"name,x\n" + lines('%,"1\n2"\n')(names), Csv),
    "jsonl": Sample("jsonl", lines('["%"]\n'), JsonLines),
    "json": Sample(
        "json", lambda names: json.dumps(names).encode(), JsonArray, is_splittable=False
    ),
    "excel": Sample("excel", workbook, Excel, is_splittable=False),
    "detected": Sample("jsonl", lines('{"name": "%"}\n'), TableOfAnyKind),
    "parquet": Sample("parquet", table, Parquet),
    "batches": Sample(
        "parquet", table, lambda *paths: Parquet(*paths, batches=True), is_whole=True
    ),
    "records": Sample(
        "records",
        lines("> %\nx\n"),
        lambda *paths: TextRecords(*paths, begin=">"),
        ("--begin", ">"),
    ),
    "separated": Sample(
        "records",
        lines("%|"),
        lambda *paths: TextRecords(*paths, separator="|"),
        ("--separator", "|"),
    ),
    "text": Sample("text", lines("%\n"), WholeFiles, is_whole=True, is_splittable=False),
    "bytes": Sample(
        "bytes",
        lines("%\n"),
        lambda *paths: WholeFiles(*paths, binary=True),
        is_whole=True,
        is_splittable=False,
    ),
}


def kinds_of_files(kind: type[Files] = Files) -> set[type[Files]]:
    return {kind}.union(*(kinds_of_files(below) for below in kind.__subclasses__()))
