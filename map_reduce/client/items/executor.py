"""Implements ``server.executor``: a ``concurrent.futures.Executor`` on an open run.

``submit`` pickles a call (``packing.py``), and ``dispatch.py`` sends it and completes its future.
The job is a pipeline of one step, which runs calls (``execution/pipeline/submitted_calls.py``).
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.items.dispatch import CallDispatcher
from map_reduce.client.items.mapping import without_time_limit
from map_reduce.client.items.open_run import OpenRun
from map_reduce.client.items.packing import CallPacker, Definitions
from map_reduce.client.items.split_needs import CodeBytes
from map_reduce.client.job_warnings import left_out_subject
from map_reduce.client.pipeline import collection
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.client.submission import describe_imports, find_held_secrets
from map_reduce.errors import ClusterError, ConfigError, FunctionError, MapReduceError
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.program import PipelineProgram
from map_reduce.execution.pipeline.submitted_calls import run_call
from map_reduce.job import Job, Options
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.modules import UsedModules

P = ParamSpec("P")
T = TypeVar("T")

_REFUSED_OPTIONS = ("cache", "seed", "concurrency", "rate", "retry", "calls_max", "on_bad_record")


def check_call_options(options: Options | None, method: str) -> Options:
    """Return the options of an executor's job. Raises ConfigError."""
    options, defaults = without_time_limit(options), Options()
    for name in _REFUSED_OPTIONS:
        if getattr(options, name) != getattr(defaults, name):
            raise ConfigError(
                f"{method} does not take the option {name}, because its calls are independent "
                "of each other; use server.map(function, items) for that"
            )
    return replace(options, on_bad_record="skip")  # a call that ends its worker fails alone


class ClusterExecutor(concurrent.futures.Executor):
    """Runs calls on all workers. Get one from :meth:`ServerInterface.executor`."""

    def __init__(
        self, runner: PipelineRunner, options: Options, name: str, calls_max: int | None = None
    ) -> None:
        job = _CallJob(runner, options, name)
        self._packer = CallPacker(job.pickle_code)
        self._dispatcher = CallDispatcher(runner, partial(OpenRun, job.start), name, calls_max)
        weakref.finalize(self, _close_in_a_thread, self._dispatcher).atexit = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)``, with the arguments as they are now.

        Raises:
            RuntimeError: the executor was shut down. Any other error belongs to the future.
        """
        self._dispatcher.check_open()
        future: Future[T] = Future()
        try:
            call, needs = self._packer.pack((fn, args, kwargs))
        except MapReduceError as error:
            future.set_exception(error)
        else:
            self._dispatcher.add(future, call, needs, _kind_of(fn))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more calls. The job ends after the last one, or at Ctrl-C during the wait."""
        self._dispatcher.close(cancels=cancel_futures)
        if wait:
            self._dispatcher.wait()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._dispatcher.abort()
        self.shutdown()


class _CallJob:
    """Starts the job of an executor, and pickles functions for its batches."""

    def __init__(self, runner: PipelineRunner, options: Options, name: str) -> None:
        self._session = runner.session
        self._options = options
        self._name = name
        self._empty = collection.read(runner, ItemInput((), keyed=False, length=None), options)

    def start(self) -> PipelineHandle[Any]:
        handle = self._pipeline({})._start_for_loop(self._name, is_open=True)
        handle._told.add(left_out_subject(handle.id))  # the futures of such calls have errors
        return handle

    def pickle_code(self, definitions: Definitions, function: object) -> CodeBytes:
        session, used = self._session, UsedModules()
        program = PipelineProgram(self._pipeline(definitions)._plan("", plan.StoreItems()).plan)
        job = Job(program, program, None, self._name, self._options)
        try:
            data = pickle_functions(job, private=session.is_private, used=used)
        except FunctionError:
            _name_unpicklable(definitions)
            raise
        if used.installed and not session.is_embedded:
            from map_reduce.client import needed_modules, package_check

            with contextlib.suppress(ClusterError):  # the job's start waits for that, or reports it
                session.recent_members()
            policy = self._options.on_package_mismatch
            if policy != "ignore":  # other definitions are arguments, which may never be called
                needs = needed_modules.list_for_function(function, used)
                package_check.require_modules(session, needs)
            package_check.check_packages(session, used.installed, policy)
        secrets = find_held_secrets(data, session.is_private)
        return CodeBytes(data, describe_imports(session, data), secrets)

    def _pipeline(self, definitions: Definitions) -> collection.Pipeline[Any]:
        return self._empty._apply("submit()", plan.MapItems(partial(run_call, definitions)))


def _name_unpicklable(definitions: Definitions) -> None:
    """Raise FunctionError for the first function or class that cannot be sent."""
    for value in filter(callable, definitions.values()):
        try:
            pickle_functions(Job(partial(value), max))
        except FunctionError as error:
            name = getattr(value, "__name__", "the function")
            raise FunctionError(f"{name}{str(error).removeprefix('map')}") from error.__cause__


def _kind_of(function: Any) -> str:
    """Return a name that calls of about the same length share."""
    function = function.func if isinstance(function, partial) else function
    return str(getattr(function, "__qualname__", type(function)))


def _close_in_a_thread(dispatcher: CallDispatcher) -> None:
    """Any thread can run the garbage collector, even one that holds the dispatcher's lock."""
    if dispatcher.is_open:
        threading.Thread(target=dispatcher.close, name="map-reduce-close").start()
