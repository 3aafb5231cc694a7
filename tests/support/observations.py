"""Helpers for the random programs of ``tests/upgrades``. They work with every release since 0.4.0.

Each ``show_…`` function prints lines such as ``line 12, rows: [{'id': 1}]``, which include the
caller's line number. The tests compare this output between two versions.
"""

from __future__ import annotations

import atexit
import csv
import gzip
import inspect
import json
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pandas  # noqa: F401  Workers start with the packages that their script has imported.
import pyarrow as pa
import pyarrow.parquet as pq

from map_reduce import ServerInterface


@cache
def connect() -> ServerInterface:
    """Return a server that all programs of this process share, so that its worker starts once."""
    server = ServerInterface("embedded", slots=1, quiet=True)
    atexit.register(server.close)
    return server


def prepare(folder: str) -> None:
    Path(folder).mkdir(parents=True, exist_ok=True)
    Path(folder, "calls.log").write_text("")


def to_rows(columns: dict[str, list[Any]]) -> list[dict[str, Any]]:
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def write_csv(path: str, columns: dict[str, list[Any]]) -> None:
    with open(path, "w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([columns, *zip(*columns.values(), strict=True)])


def write_jsonl(path: str, columns: dict[str, list[Any]]) -> None:
    Path(path).write_text("".join(json.dumps(row, default=str) + "\n" for row in to_rows(columns)))


def write_parquet(path: str, columns: dict[str, list[Any]], types: list[pa.DataType]) -> None:
    pq.write_table(pa.table(columns, pa.schema(zip(columns, types, strict=True))), path)


def show(subject: str, text: object) -> None:
    frame = inspect.currentframe()
    while frame.f_globals is globals():
        frame = frame.f_back
    print(f"line {frame.f_lineno}, {subject}: {text}")


def show_items(items: Iterable[Any], ordered: bool = True, subject: str = "items") -> None:
    texts = [repr(item) for item in items]
    show(subject, f"[{', '.join(texts if ordered else sorted(texts))}]")


def show_frame(frame: Any, ordered: bool = True) -> None:
    """Show the column types and rows of an Arrow table or a pandas DataFrame."""
    if isinstance(frame, pa.Table):
        types, rows = zip(frame.column_names, frame.schema.types, strict=True), frame.to_pylist()
    else:
        types, rows = frame.dtypes.items(), frame.to_dict("records")
    _show_types(dict(types), "a frame")
    show_items(rows, ordered)


def show_parquet(paths: list[Path], ordered: bool = True) -> None:
    """Show Parquet files as other tools read them.

    Those tools use the first file's schema, and ignore our metadata.
    """
    schema = pq.read_schema(paths[0])
    _show_types(dict(zip(schema.names, schema.types, strict=True)), "Parquet")
    rows = [row for path in paths for row in pq.ParquetFile(path).read().to_pylist()]
    show_items(rows, ordered, "rows in Parquet")


def _show_types(types: dict[str, Any], place: str) -> None:
    show(f"columns in {place}", list(types))
    for name, column_type in types.items():
        show(f"type of {name} in {place}", column_type)


def show_text(paths: list[Path], ordered: bool = True) -> None:
    """Show the lines of saved files. Skip repeated CSV headers, since the file count can vary."""
    lines: list[str] = []
    for path in paths:
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        new_lines = content.decode().splitlines(keepends=True)
        repeats_header = ".csv" in path.suffixes and new_lines[:1] == lines[:1]
        lines += new_lines[repeats_header:]
    show_items(lines, ordered, "saved text")


@contextmanager
def logging_to_stderr(name: str) -> Iterator[None]:
    """Attach a StreamHandler, the only handler that every release supports in workers."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(levelname)s %(name)s %(funcName)s: %(message)s"))
    log = logging.getLogger(name)
    log.setLevel(logging.INFO)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)  # The next program runs in the same process.


def show_log(run: Any) -> None:
    run.result()
    show_items((line.text for line in run.logs()), ordered=False, subject="log lines")


def show_calls(folder: str) -> None:
    show("paid calls", len(Path(folder, "calls.log").read_text()))


def show_reuse(run: Any) -> None:
    """Show 0 if a run reused its first stages from the cache, and 1 otherwise.

    This reads the job report, because logging the calls would make the function count as costly.
    """
    show("runs from the start", int(not run.report.cache.startswith("reused")))
