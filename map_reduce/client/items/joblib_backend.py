"""Implements ``server.joblib_backend``: each ``joblib.Parallel`` gets an executor of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase

from map_reduce.client.items.executor import ClusterExecutor
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.errors import ConfigError
from map_reduce.job import Options


class JoblibBackend(ParallelBackendBase):  # type: ignore[misc]
    """Runs the calls of joblib on all workers. Get one from :meth:`ServerInterface.joblib_backend`.

    A ``Parallel`` inside such a call uses threads, as with joblib's own backends.
    """

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, runner: PipelineRunner, options: Options, **keywords: Any) -> None:
        super().__init__(**keywords)
        self._runner = runner
        self._options = options

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ConfigError("n_jobs is 0; it is a number of calls at a time, or -1 for all slots")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        self._runner.session.check_usable()
        slots = self._runner.session.capacity()[0]
        return max(2, slots + 1 + (n_jobs or -1))  # with 1, joblib would call in this process

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        """Hand over to a backend for this ``Parallel`` alone, since several can run at a time."""
        own = _BackendOfParallel(self._runner, self._options, nesting_level=self.nesting_level)
        raise FallbackToBackend(own)


class _BackendOfParallel(AutoBatchingMixin, JoblibBackend):  # type: ignore[misc]
    def __init__(self, runner: PipelineRunner, options: Options, nesting_level: int | None) -> None:
        super().__init__(runner=runner, options=options, nesting_level=nesting_level)
        self._executor: ClusterExecutor | None = None
        self._calls_max: int | None = None

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        self.parallel = parallel
        effective = self.effective_n_jobs(n_jobs)
        self._calls_max = None if n_jobs == -1 else effective
        return effective

    def start_call(self) -> None:
        if self._executor is None:
            self._executor = ClusterExecutor(self._runner, self._options, "joblib", self._calls_max)

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        executor, future = self._executor, Future[Any]()
        # If another thread has just aborted, joblib wants no more results.
        with contextlib.suppress(RuntimeError):
            future = future if executor is None else executor.submit(func)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._executor is not None:
            self._executor._dispatcher.abort()
        self.terminate()

    def terminate(self) -> None:
        executor, self._executor = self._executor, None
        if executor is not None:
            executor.shutdown()
        self.reset_batch_stats()
