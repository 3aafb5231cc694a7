"""Implements ``server.joblib_backend``: each ``joblib.Parallel`` gets an executor of its own."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase

from map_reduce.client.executors.executor import ClusterExecutor
from map_reduce.client.executors.pool_arguments import check_pool_arguments
from map_reduce.client.loops.context import LoopContext
from map_reduce.errors import ConfigError
from map_reduce.job import Options
from map_reduce.util.user_warnings import warn

_FOR_JOBLIB = ("prefer", "require", "verbose", "context")
"""Arguments that joblib has acted on, or that it adds by itself."""

_HONOURED = {"max_nbytes": (None, 1 << 20), "mmap_mode": (None, "r", "c"), "temp_folder": (None,)}
"""The values of joblib's arguments for large arrays that agree with how these travel."""


class _JobCountError(ConfigError, ValueError):
    """Code for joblib's own backends catches it too."""


_JobCountError.__name__ = ConfigError.__name__  # programs record errors by this name


class JoblibBackend(ParallelBackendBase):  # type: ignore[misc]
    """Runs the calls of joblib on all workers. Get one from :meth:`ServerInterface.joblib_backend`.

    A ``Parallel`` inside such a call uses threads, as with joblib's own backends.
    """

    default_n_jobs = -1
    supports_retrieve_callback = supports_inner_max_num_threads = True

    def __init__(self, context: LoopContext, options: Options, **keywords: Any) -> None:
        super().__init__(**keywords)
        self._context = context._replace(show_progress=False)  # only joblib knows the total
        self._options = options

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise _JobCountError(
                "n_jobs must be a number of concurrent calls, or -1 for all slots, got 0"
            )
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        self._context.session.check_usable()
        slots = self._context.session.capacity()[0]
        return max(2, slots + 1 + (n_jobs or -1))  # with 1, joblib would call in this process

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        """Hand over to a backend for this ``Parallel`` alone, since several can run at a time."""
        own = _BackendOfParallel(
            context=self._context,
            options=self._options,
            nesting_level=self.nesting_level,
            inner_max_num_threads=self.inner_max_num_threads,
            **self.backend_kwargs,
        )
        raise FallbackToBackend(own)


class _BackendOfParallel(AutoBatchingMixin, JoblibBackend):  # type: ignore[misc]
    """The backend of one ``Parallel``. joblib configures it before each use."""

    def _new_executor(self) -> ClusterExecutor:
        """It starts nothing before its first call."""
        is_local = self._context.session.is_private
        return ClusterExecutor(
            self._context, self._options, "joblib", self._pool, shares_memmaps=is_local
        )

    def configure(self, n_jobs: int = -1, parallel: Any = None, **given: Any) -> int:
        self.parallel, given = parallel, {**self.backend_kwargs, **given}
        effective = self.effective_n_jobs(n_jobs)
        self._pool = check_pool_arguments(
            None if n_jobs == -1 else effective,
            None,
            given.pop("initializer", None),
            given.pop("initargs", ()),
            given.pop("maxtasksperchild", None),
            given.pop("inner_max_num_threads", self.inner_max_num_threads),
        )
        for name, value in given.items():
            if name not in _FOR_JOBLIB and value not in _HONOURED.get(name, ()):
                why = ", which gives each call its own copy of an array" * (name in _HONOURED)
                warn(f"{name}={value!r} has no effect with server.joblib_backend(){why}")
        self._executor = self._new_executor()
        self._callbacks: deque[Callable[[], object]] = deque()
        return effective

    def start_call(self) -> None:
        """Let a ``Parallel`` that is used again keep its workers only if their globals are ours."""
        if self._executor._is_outdated():
            self._executor.shutdown()
            self._executor = self._new_executor()

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        try:
            future = self._executor.submit(func)
        except Exception as error:  # noqa: BLE001  joblib submits in callbacks, which would lose it
            future = Future()
            future.set_exception(error)
        if callback is not None and self._context.session.inline is not None:
            future.result()  # joblib would drop the frames of an error, and debuggers need them
            self._call_back(partial(callback, future))
        elif callback is not None:
            future.add_done_callback(callback)
        return future

    def _call_back(self, callback: Callable[[], object]) -> None:
        """Call back for a call that has ended already. Each callback submits the next call, so
        they take turns here. Otherwise they would nest as deep as the input is long."""
        self._callbacks.append(callback)
        if len(self._callbacks) == 1:
            try:
                while self._callbacks:
                    self._callbacks[0]()
                    self._callbacks.popleft()
            finally:
                self._callbacks.clear()

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self._executor._dispatcher.abort()
        self.terminate()
        if ensure_ready:
            self._executor = self._new_executor()

    def terminate(self) -> None:
        self._executor.shutdown()
        self.reset_batch_stats()
