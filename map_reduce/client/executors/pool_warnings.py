"""Warns about problems that a program written for the standard ``Pool`` would not notice."""

from __future__ import annotations

import threading
import traceback
from concurrent.futures import BrokenExecutor

from map_reduce.client.reporting.streams import (
    suppress_output_errors,
)
from map_reduce.errors import MapReduceError, MapReduceWarning
from map_reduce.pickling.shared_views import SHARED_VIEW_HINT
from map_reduce.util.user_warnings import prepare_warning


class PoolWarnings:
    """Issues each warning once per pool, at the line that created the pool. Thread-safe."""

    def __init__(self) -> None:
        self._warn = prepare_warning()
        self._lock = threading.Lock()
        self._subjects: set[object] = set()

    def report_failure(self, error: BaseException) -> None:
        """Warn if a call has failed for a reason other than an exception in its function."""
        is_lost_write = SHARED_VIEW_HINT in str(error.__cause__)
        if is_lost_write or isinstance(error, MapReduceError | MapReduceWarning | BrokenExecutor):
            self._warn_once(
                type(error),
                "the pool could not run a call. Its result raises this error, and further errors "
                f"of this type are not reported. {type(error).__name__}: {error}",
            )

    def _warn_once(self, subject: object, text: str) -> None:
        with self._lock:
            if subject in self._subjects:
                return
            self._subjects.add(subject)
        try:
            self._warn(text)
        except MapReduceWarning:
            # A filter has turned the warning into an error. Raising it in one of the pool's
            # threads would leave results unfinished forever.
            with suppress_output_errors():
                traceback.print_exc(limit=0, chain=False)
