"""Formats the results of reduce as text, in a job that saves them as files.

In a job with ``save_as``, the text of a key's result replaces the result at once, as if reduce
had returned it. So if a result does not fit the format, reduce fails at that key, with the usual
messages, retries and left-out records. The task's output is then the bytes of a file, which no
process has to unpickle and encode again. It is committed like all results, so there is one file
for each task, however many attempts it had.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.writers.formats import look_up_format, result_encoder, split_format


class FormattingReduce:
    """A reduce function that returns its result as text in this format; for Parquet, the result
    itself if it fits."""

    def __init__(self, reduce: Callable[[Any, Any], Any], format: str) -> None:
        self.reduce = reduce
        self.format = format
        self._format_result = result_encoder(format)

    def __call__(self, key: Any, values: Any) -> Any:
        return self.text(key, self.reduce(key, values))

    def text(self, key: Any, result: Any) -> Any:
        """A result as it is written to the file."""
        return self._format_result(key, read_iterator(result))


def create_result_writer(reduce: Any, path: Path, *, digests: bool = True) -> ResultWriter:
    """The writer for the results of this reduce function."""
    if not isinstance(reduce, FormattingReduce):
        return ResultWriter(path, digests=digests)
    from map_reduce.execution.reduce.file_writers import open_file_writer  # late: few jobs save
    from map_reduce.writers.columns import JOB

    return open_file_writer(reduce.format, JOB, path, digests=digests)


def get_text_format(reduce: Any) -> str | None:
    """The text format of a function's results, or None if it has none."""
    if not isinstance(reduce, FormattingReduce) or look_up_format(reduce.format).kind == "parquet":
        return None
    return split_format(reduce.format)[0]


def unwrap_reduce(function: Any) -> Any:
    """The user's own reduce function."""
    return function.reduce if isinstance(function, FormattingReduce) else function
