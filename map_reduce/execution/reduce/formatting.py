"""Formats the results of reduce as text, in a job that saves them as files.

In a job with ``save_as``, the text of a key's result replaces the result at once, as if reduce
had returned it. So if a result does not fit the format, reduce fails at that key, with the usual
messages, retries and left-out records. The task's output is then the bytes of a file, which no
process has to unpickle and encode again. It is committed like all results, so there is one file
for each task, however many attempts it had.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.writers.formats import split_format
from map_reduce.writers.text import line_formatter

OutputFormat = Literal["jsonl", "text", "csv", "csv-raw", "lines", "parquet"]
OutputCompression = Literal["", "gz", "zst"]


class FormattingReduce:
    """A reduce function that returns its result as text in this format; for Parquet, the result
    itself if it fits."""

    def __init__(self, reduce: Callable[[Any, Any], Any], format: str) -> None:
        self.reduce = reduce
        self.form: OutputFormat
        self.packing: OutputCompression
        self.form, self.packing = split_format(format)  # type: ignore[assignment]
        self._format_result = _choose_formatter(self.form)

    def __call__(self, key: Any, values: Any) -> Any:
        return self.text(key, self.reduce(key, values))

    def text(self, key: Any, result: Any) -> Any:
        """A result as it is written to the file."""
        return self._format_result(key, read_iterator(result))


def _choose_formatter(form: str) -> Callable[[Any, Any], Any]:
    if form != "parquet":
        return line_formatter(form)
    from map_reduce.writers.arrow_table import check_fits_table  # late: few jobs write Parquet

    return check_fits_table


def get_text_format(reduce: Any) -> OutputFormat | None:
    """The text format of a function's results, or None if it has none."""
    return (
        reduce.form if isinstance(reduce, FormattingReduce) and reduce.form != "parquet" else None
    )


def unwrap_reduce(function: Any) -> Any:
    """The user's own reduce function."""
    return function.reduce if isinstance(function, FormattingReduce) else function
