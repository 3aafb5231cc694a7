"""Gives a hint for Spark's ``frame.write.parquet(path)``, since ``write`` is a method here."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, TypeVar

from map_reduce.errors import ConfigError

Method = TypeVar("Method", bound=Callable[..., Any])

_WRITER_HINTS = {
    "parquet format save option options orc": 'save("out", format="parquet")',
    "csv": 'save("out", format="csv")',
    "json": 'save("out", format="jsonl")',
    "text": 'save("out", format="lines")',
    "mode": 'save("out", format="parquet", mode="overwrite")',
    "partitionBy": 'save("out", format="parquet", partition_by="year")',
    "jdbc saveAsTable insertInto": 'to_sql(url, "table")',
}
"""Maps the methods of Spark's ``DataFrameWriter`` to the equivalent pipeline code."""


def with_writer_hints(method: Method) -> Method:
    """Give a method an attribute for each of Spark's writer methods, which raises its hint."""
    for names, hint in _WRITER_HINTS.items():
        for name in names.split():
            setattr(method, name, partial(_raise_hint, name, hint))
    return method


def _raise_hint(name: str, hint: str, /, *arguments: object, **keywords: object) -> NoReturn:
    raise ConfigError(f"a pipeline has no write.{name}(); use {hint}")
