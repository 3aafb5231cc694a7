"""Implements ``server.joblib_backend``: each ``joblib.Parallel`` gets an executor of its own."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase

from map_reduce.client.items.context import LoopContext
from map_reduce.client.items.executor import ClusterExecutor
from map_reduce.errors import ConfigError
from map_reduce.job import Options


class JoblibBackend(ParallelBackendBase):  # type: ignore[misc]
    """Runs the calls of joblib on all workers. Get one from :meth:`ServerInterface.joblib_backend`.

    A ``Parallel`` inside such a call uses threads, as with joblib's own backends.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, context: LoopContext, options: Options, **keywords: Any) -> None:
        super().__init__(**keywords)
        self._context = context._replace(show_progress=False)  # only joblib knows the total
        self._options = options

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ConfigError("n_jobs is 0; it is a number of calls at a time, or -1 for all slots")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        self._context.session.check_usable()
        slots = self._context.session.capacity()[0]
        return max(2, slots + 1 + (n_jobs or -1))  # with 1, joblib would call in this process

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        """Hand over to a backend for this ``Parallel`` alone, since several can run at a time."""
        own = _BackendOfParallel(
            context=self._context, options=self._options, nesting_level=self.nesting_level
        )
        raise FallbackToBackend(own)


class _BackendOfParallel(AutoBatchingMixin, JoblibBackend):  # type: ignore[misc]
    """The backend of one ``Parallel``. joblib configures it before each use."""

    def _new_executor(self) -> ClusterExecutor:
        """It starts nothing before its first call."""
        return ClusterExecutor(self._context, self._options, "joblib", self._calls_max)

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        self.parallel = parallel
        effective = self.effective_n_jobs(n_jobs)
        self._calls_max = None if n_jobs == -1 else effective
        self._executor = self._new_executor()
        return effective

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        try:
            future = self._executor.submit(func)
        except Exception as error:  # noqa: BLE001  joblib submits in callbacks, which would lose it
            future = Future()
            future.set_exception(error)
        if callback is not None:
            future.add_done_callback(callback)
        return future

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
