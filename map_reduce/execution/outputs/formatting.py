"""Formats reduce results as text, for a job that saves them to files.

In a job with ``save_as``, each key's result is formatted immediately, as if reduce had returned the
text. If a result does not fit the format, reduce therefore fails for that key, with the usual error
messages, retries and skipping. The task's output is the file's content, so no process has to
unpickle and encode the results again. It is committed like any other output, so each task produces
one file, regardless of its number of attempts.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.writers.formats import look_up_format, result_encoder, split_format


class FormattingReduce:
    """Wraps a reduce function to return its results as text in the given format.

    For Parquet, a result is only validated, and is returned as it is.
    """

    def __init__(self, reduce: Callable[[Any, Any], Any], format: str) -> None:
        self.reduce = reduce
        self.format = format
        self._format_result = result_encoder(format)

    def __call__(self, key: Any, values: Any) -> Any:
        return self.text(key, self.reduce(key, values))

    def text(self, key: Any, result: Any) -> Any:
        """Return a key's result in the form in which it is written to the file."""
        return self._format_result(key, read_iterator(result))


def create_result_writer(reduce: Any, path: Path, *, digests: bool = True) -> ResultWriter:
    """Return a file writer if the reduce function formats its results, or else a pickle writer."""
    if not isinstance(reduce, FormattingReduce):
        return ResultWriter(path, digests=digests)
    # Imported lazily, because few jobs save their results to files.
    from map_reduce.execution.outputs.file_writers import open_file_writer
    from map_reduce.writers.columns import JOB

    return open_file_writer(reduce.format, JOB, path, digests=digests)


def get_text_format(reduce: Any) -> str | None:
    """Return the text format of a reduce function's results, or None if they are not text."""
    if not isinstance(reduce, FormattingReduce) or look_up_format(reduce.format).kind == "parquet":
        return None
    return split_format(reduce.format)[0]


def unwrap_reduce(function: Any) -> Any:
    """Return the reduce function without its :class:`FormattingReduce` wrapper, if it has one."""
    return function.reduce if isinstance(function, FormattingReduce) else function
