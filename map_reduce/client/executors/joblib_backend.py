"""Implements ``server.joblib_backend``: each ``joblib.Parallel`` gets an executor of its own."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase

from map_reduce.client.executors.executor import ClusterExecutor, get_call_kind
from map_reduce.client.executors.pool_arguments import check_pool_arguments
from map_reduce.client.loops.context import LoopContext
from map_reduce.errors import ConfigError
from map_reduce.job import Options
from map_reduce.util.user_warnings import warn

_HANDLED_BY_JOBLIB = ("prefer", "require", "verbose", "context")
"""Arguments that joblib has already handled, or that it adds itself."""

_SUPPORTED_VALUES = {
    "max_nbytes": (None, 1 << 20),
    "mmap_mode": (None, "r", "c"),
    "temp_folder": (None,),
}
"""For each of joblib's large-array arguments, the values compatible with how we send arrays."""


class _JobCountError(ConfigError, ValueError):
    """An invalid ``n_jobs``. It is also a ValueError, which code for joblib's backends expects."""


# Keep the public class name, because programs log errors by that name.
_JobCountError.__name__ = ConfigError.__name__


class JoblibBackend(ParallelBackendBase):  # type: ignore[misc]
    """Runs the calls of joblib on all workers. Get one from :meth:`ServerInterface.joblib_backend`.

    A ``Parallel`` inside such a call uses threads, as with joblib's own backends.
    """

    default_n_jobs = -1
    supports_retrieve_callback = supports_inner_max_num_threads = True

    def __init__(self, context: LoopContext, options: Options, **keywords: Any) -> None:
        super().__init__(**keywords)
        # Show no progress bar, because only joblib knows the total number of calls.
        self._context = context._replace(show_progress=False)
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
        # Return at least 2, because with 1 joblib would run the calls in this process.
        return max(2, slots + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int = -1, parallel: Any = None, **_: Any) -> int:
        """Delegate to a new backend for this ``Parallel``, as several can run concurrently."""
        own = _PerParallelBackend(
            context=self._context,
            options=self._options,
            nesting_level=self.nesting_level,
            inner_max_num_threads=self.inner_max_num_threads,
            **self.backend_kwargs,
        )
        raise FallbackToBackend(own)


class _PerParallelBackend(AutoBatchingMixin, JoblibBackend):  # type: ignore[misc]
    """The backend for a single ``Parallel`` object. joblib configures it before each use."""

    def _new_executor(self) -> ClusterExecutor:
        """Create an executor. It starts no work until its first call is submitted."""
        is_local = self._context.session.is_private
        executor = ClusterExecutor(
            self._context, self._options, "joblib", self._pool, shares_memmaps=is_local
        )
        # joblib submits only a few batches ahead, so their number is not the total.
        executor._dispatcher.submitted.open_inputs = 1
        return executor

    def configure(self, n_jobs: int = -1, parallel: Any = None, **given: Any) -> int:
        self.parallel = parallel
        given = {**self.backend_kwargs, **given}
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
            if name not in _HANDLED_BY_JOBLIB and value not in _SUPPORTED_VALUES.get(name, ()):
                why = ", which gives each call its own copy of an array" * (
                    name in _SUPPORTED_VALUES
                )
                warn(f"{name}={value!r} has no effect with server.joblib_backend(){why}")
        self._executor = self._new_executor()
        self._callbacks: deque[Callable[[], object]] = deque()
        return effective

    def start_call(self) -> None:
        """Replace the workers of a reused ``Parallel`` if the script's globals have changed."""
        if self._executor._is_outdated():
            self._executor.shutdown()
            self._executor = self._new_executor()

    def submit(self, func: Callable[[], Any], callback: Any = None) -> Future[Any]:
        try:
            # ``func`` is a batch, whose items are tuples that start with the user's function.
            items = getattr(func, "items", None) or [(func,)]
            future = self._executor._submit((func, (), {}), get_call_kind(items[0][0]), len(items))
        except Exception as error:  # noqa: BLE001
            # joblib also submits from callbacks, where a raised exception would be lost.
            future = Future()
            future.set_exception(error)
        if callback is not None and self._context.session.inline is not None:
            # Raise any error here. joblib would discard its frames, and debuggers need them.
            future.result()
            self._run_or_queue_callback(partial(callback, future))
        elif callback is not None:
            future.add_done_callback(callback)
        return future

    def _run_or_queue_callback(self, callback: Callable[[], object]) -> None:
        """Run the callback of an already finished call, without recursion.

        Each callback submits the next call. Unless callbacks were queued here, the stack would grow
        with the length of the input.
        """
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
