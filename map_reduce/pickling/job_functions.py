"""The functions of a job, as the script sends them to workers."""

from __future__ import annotations

from typing import Any, NamedTuple


class JobFunctions(NamedTuple):
    """The functions of a job, and how its results are ordered and saved.

    Each field is the attribute of :class:`~map_reduce.job.Job` with the same name, except for
    ``converters``: these are the functions in ``types=`` of its inputs, by their numbers. They are
    pickled as a plain tuple, which data folders keep. So their order is a format, and a new one
    goes last, with a default.
    """

    map: Any
    reduce: Any
    combine: Any
    sort: bool = False
    sort_values: Any = False
    save_as: Any = ""
    converters: Any = None
