"""Records, for each job, how the clean-ups of its workers in this process have ended.

If a worker needs a clean-up (``child/clean_up.py``), its node marks the tallies of its results, and
counts the clean-up as pending. When the job has finished, the script queries the nodes that its
tally names (``client/cluster/clean_ups.py``).

A worker *holds data* if its results are complete only after its clean-up. The mark then includes
the id of this log, so that the script notices if the node has been restarted.
"""

from __future__ import annotations

import os
import threading
from collections import Counter

from map_reduce.errors import shortened
from map_reduce.messages.nodes import CleanUpStatus

FAILURES_MAX = 10_000
"""Maximum number of jobs whose failures are kept."""

FAILURE_CHARACTERS_MAX = 4000


class CleanUpLog:
    """The clean-ups of the workers and inline jobs in this process, by job id. Thread-safe."""

    def __init__(self) -> None:
        self.id = os.urandom(8).hex()
        self._lock = threading.Lock()
        self._pending: Counter[str] = Counter()
        self._failures: dict[str, str] = {}  # the first failure of each job; the oldest is first

    def add_pending(self, job_id: str) -> None:
        with self._lock:
            self._pending[job_id] += 1

    def add_ended(self, job_id: str, failure: str) -> None:
        """Record that a clean-up has finished. ``failure`` is "" if it has succeeded."""
        with self._lock:
            self._pending -= Counter([job_id])
            if failure:
                self._failures.setdefault(job_id, shortened(failure, FAILURE_CHARACTERS_MAX))
            if len(self._failures) > FAILURES_MAX:
                del self._failures[next(iter(self._failures))]

    def get_status(self, job_id: str) -> CleanUpStatus:
        with self._lock:
            return CleanUpStatus(self._pending[job_id], self._failures.get(job_id, ""), self.id)


def describe_loss(subject: str) -> str:
    """Return the failure for a worker that held data, or for its node, if it has died."""
    return (
        f"{subject} died or stopped responding before its clean-up. It held a compressed file or "
        "a similar writer, or write() used a per_worker value that is a generator, a child process "
        "or an object with your own __del__. Its buffered data is lost. Run the action again. To "
        "survive this, complete the output in each call, and let per_worker return the plain file "
        "or connection"
    )


CLEAN_UPS = CleanUpLog()
