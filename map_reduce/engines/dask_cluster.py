"""Submits tasks to a Dask cluster without harming it, and reports the backlog to its autoscaler.

A Dask worker shuts down if it cannot unpickle a task, and the scheduler unpickles tasks too. So a
task is a call of the built-in ``eval``, and imports map-reduce only once it runs. A function that
is pickled by value would not be safe, because its bytecode is specific to one Python version.
Results consist of built-in types, so Dask can move them to any worker.

An adaptive cluster derives its size from the expected duration of the tasks that Dask knows. But a
job submits a task only shortly before a slot is free. Placeholder tasks therefore represent the
backlog. They require a resource that no worker has, so they never run.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections import deque
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary

import distributed

from map_reduce.errors import ClusterError

IMPORT_S_MAX = 10.0

PLACEHOLDERS_PER_SLOT = 30
"""By default, Dask requests one thread per ten tasks of unknown duration. This triples its size."""

PLACEHOLDERS_MAX = 5000
_log = logging.getLogger(__name__)


class DaskCluster:
    """Tracks which Dask workers have map-reduce, and submits tasks to them."""

    def __init__(self, client: Any) -> None:
        self.client = client
        # The workers that cannot import map-reduce, and the thread counts of the others.
        self._excluded: set[str] = set()
        self._usable: dict[str, int] = {}
        # The workers that each task is restricted to.
        self._restrictions: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()
        self._backlog_samples: deque[bool] = deque(maxlen=3)
        self._placeholders: list[Any] = []
        self._is_closed = False

    @property
    def slots(self) -> int:
        return sum(self.survey().values())

    def survey(self) -> dict[str, int]:
        """Check any new workers, and return the thread count of each worker that has map-reduce."""
        threads = self.client.nthreads()
        if new := [*threads.keys() - self._usable - self._excluded]:
            # An unresponsive worker must not block the script.
            with contextlib.suppress(distributed.TimeoutError):
                results = self.client.run(
                    exec,
                    "import map_reduce",
                    workers=new,
                    on_error="return",
                    callback_timeout=IMPORT_S_MAX,
                )
                for worker, result in results.items():
                    if isinstance(result, ImportError):
                        self._excluded.add(worker)
                        _log.warning(
                            "the Dask worker %s is not used: %s; install map-reduce there",
                            worker,
                            result,
                        )
        self._excluded.intersection_update(threads)
        self._usable = {each: threads[each] for each in threads.keys() - self._excluded}
        return self._usable

    def evaluate(self, name: str, expression: str, **variables: Any) -> Any:
        """Submit a task that evaluates a constant expression, and return its Dask future.

        Raises:
            ClusterError: the cluster has workers, but none of them has map-reduce.
        """
        if not self._usable:
            # Check again, because the package may have been installed in the meantime.
            self._excluded.clear()
            if not self.survey() and self._excluded:
                raise ClusterError("no Dask worker can import map_reduce")
        workers = [*self._usable] if self._excluded else None
        future = self.client.submit(
            eval, expression, None, variables, key=f"{name}-{uuid.uuid4()}", workers=workers
        )
        if workers:
            self._restrictions[future] = workers
        return future

    def follow_backlog(self, calls: int) -> None:
        """Adapt to the current workers and the number of unfinished calls. Call every second."""
        # A task would wait forever if all of its workers have left. The pool resubmits it.
        for future, workers in [*self._restrictions.items()]:
            if self._usable.keys().isdisjoint(workers):
                future.cancel()
        slots = sum(self._usable.values())
        self._backlog_samples.append(calls > slots)
        # A single sample neither grows the cluster nor withdraws the request.
        has_backlog = sum(self._backlog_samples) >= 2
        if has_backlog:
            self._placeholders += self.client.map(
                int,
                range(
                    len(self._placeholders), min(PLACEHOLDERS_PER_SLOT * slots, PLACEHOLDERS_MAX)
                ),
                key="map_reduce_backlog",
                pure=False,
                resources={"map_reduce_backlog": 1},
            )
        # Check this last, because another thread can close the engine during the submission.
        if self._is_closed or not has_backlog:
            self._placeholders = []

    def is_busy(self) -> bool:
        """Return whether other work occupies all slots."""
        keys = chain(*self.client.processing().values())
        return sum("map_reduce" not in str(key) for key in keys) >= self.slots
