"""Initializes an executor's worker processes, and counts the calls that each of them runs."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from map_reduce.execution.user_code import script_imports
from map_reduce.pickling import PROCESS
from map_reduce.util.environment import THREAD_VARIABLES
from map_reduce.util.user_warnings import warn
from map_reduce.workers.child.reuse_check import ReuseCheck


class Preparation(NamedTuple):
    """An executor's settings for each of its worker processes.

    Attributes:
        calls_max: the number of calls after which a worker is replaced. Requires batches of a
            single call.
        threads: the thread limit for numeric libraries.
    """

    initializer: Callable[[], object] | None = None
    calls_max: int | None = None
    threads: int | None = None


class PreparedCalls:
    """Runs an executor's calls in a worker, and initializes the worker before the first call.

    If the initializer fails, every call returns a ``BrokenProcessPool`` exception.
    """

    def __init__(self, run_call: Callable[[Any], Any], preparation: Preparation) -> None:
        self._run_call = run_call
        self._preparation = preparation
        self._error: Exception | None = None
        self._calls = 0

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Defer the script's imports, so that the initializer can apply patches first."""
        vars(self).update(state)
        PROCESS.defers_imports = True

    def __call__(self, call: Any) -> Any:
        self._prepare()
        self._calls += 1
        if self._calls == self._preparation.calls_max:
            ReuseCheck.demanded = "it has made as many calls as max_tasks_per_child allows"
        return self._run_call(call) if self._error is None else self._error

    @contextmanager
    def prepared(self) -> Iterator[None]:
        """Run a call of an ``on_gpu`` function in a GPU process that is initialized as a worker."""
        self._prepare()
        self._calls += 1
        if self._error is not None:
            raise self._error
        yield

    def _prepare(self) -> None:
        if not self._calls:
            if self._preparation.threads is not None:
                _limit_threads(self._preparation.threads)
            if self._preparation.initializer is not None:
                # Imported lazily, because the script imports this module too.
                from map_reduce.workers.per_worker import TIMEOUT_S_MAX, PerWorker

                # Running the initializer as a per_worker function excludes its time from the call's
                # timeout, and makes the node keep the initialized worker.
                self._error = PerWorker(self._initialize, TIMEOUT_S_MAX)()
        script_imports.import_deferred()

    def _initialize(self) -> Exception | None:
        assert self._preparation.initializer is not None
        try:
            self._preparation.initializer()
        except BaseException as error:  # noqa: BLE001  user code can raise anything
            from concurrent.futures.process import BrokenProcessPool

            from map_reduce.execution.diagnostics.error_text import explain_limit

            frames = error.__traceback__ and error.__traceback__.tb_next
            lines = traceback.format_exception(type(error), error, frames)
            text = "".join([*lines, explain_limit(error)]).rstrip()
            return BrokenProcessPool(f"the initializer failed in a worker:\n{text}")
        return None


def _limit_threads(threads: int) -> None:
    """Limit the threads of numeric libraries, whether they are already loaded or imported later."""
    is_change = any(os.environ.get(name) != str(threads) for name in THREAD_VARIABLES)
    os.environ.update(dict.fromkeys((*THREAD_VARIABLES, "NUMBA_NUM_THREADS"), str(threads)))
    try:
        from threadpoolctl import threadpool_limits
    except ImportError:
        if is_change and "numpy" in sys.modules:
            warn(
                "inner_max_num_threads has no effect on NumPy, which the workers have already "
                "loaded; run pip install threadpoolctl on their machines"
            )
    else:
        threadpool_limits(threads)
