"""Defines the tuple in which the script sends a job's functions to the workers."""

from __future__ import annotations

from typing import Any, NamedTuple


class JobFunctions(NamedTuple):
    """A job's functions, and the settings for sorting and saving its results.

    Each field is the :class:`~map_reduce.job.Job` attribute of the same name. The exception is
    ``converters``, which holds the functions of the job's inputs, by number: those in ``types=``,
    and the ``read`` of each ``Source``.

    The fields are pickled as a plain tuple, which is stored in data folders. Their order must not
    change, so add new fields at the end, with a default.
    """

    map: Any
    reduce: Any
    combine: Any
    sort: bool = False
    sort_values: Any = False
    save_as: Any = ""
    converters: Any = None
