"""Implements ``server.executor``: a ``concurrent.futures.Executor`` on borrowed workers.

``submit`` pickles a call (``packing.py``), and ``dispatch.py`` sends it and completes its future.
Each call is an item of a loop whose function makes calls (``execution/loops/submitted_calls.py``).
"""

from __future__ import annotations

import concurrent.futures
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, ParamSpec, TypeVar

from msgspec.structs import replace

from map_reduce.client.inputs.items.chunking import keeps_its_items
from map_reduce.client.items.code import pickle_code
from map_reduce.client.items.context import LoopContext, without_time_limit
from map_reduce.client.items.dispatch import CallDispatcher
from map_reduce.client.items.needs import CodeBytes
from map_reduce.client.items.packing import CallPacker, Definitions, SharedFunction
from map_reduce.client.items.queued_calls import CallRange, FutureRecipient, MapRecipient
from map_reduce.errors import ConfigError, FunctionError, MapReduceError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.loops.submitted_calls import PLAIN_TYPES, run_call
from map_reduce.execution.step_failures import StepLabel
from map_reduce.job import Job, Options
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import pickle_functions

P = ParamSpec("P")
T = TypeVar("T")

RANGE_CALLS = 4096
"""The items of a collection are queued so many at a time."""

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
        self, context: LoopContext, options: Options, name: str, calls_max: int | None = None
    ) -> None:
        self._packer = CallPacker(partial(_pickle_definitions, context.session, name, options))
        self._dispatcher = CallDispatcher(context, _create_job({}, name, options), calls_max)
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
            self._dispatcher.add(CallRange(FutureRecipient(future), 0, [call]), needs, _kind_of(fn))
        return future

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        **later_keywords: Any,
    ) -> Iterator[T]:
        """Schedule a call for all items at once, and return their results in order.

        Calls travel in batches by their speed, so ``chunksize`` is not needed.
        """
        if later_keywords:
            return super().map(fn, *iterables, timeout=timeout, **later_keywords)
        deadline_s = None if timeout is None else time.monotonic() + timeout
        results, rows = MapRecipient(), zip(*iterables, strict=False)
        at_a_time = RANGE_CALLS if all(map(keeps_its_items, iterables)) else 1
        # A generator can change the function's objects between two items.
        has_iterator = any(isinstance(it, Iterator) and type(it) is not repeat for it in iterables)
        function: SharedFunction | None = None
        while some := [*islice(rows, at_a_time)]:
            self._dispatcher.check_open()
            try:
                if function is None or (has_iterator and function.has_state):
                    function = self._packer.pack_function(fn)
            except MapReduceError as error:
                results.take(results.count, [error])
                results.count += 1
                break
            self._queue_calls(function, some, results)
        return results.results(deadline_s)

    def _queue_calls(
        self, function: SharedFunction, rows: Sequence[tuple[Any, ...]], results: MapRecipient
    ) -> None:
        first, kind = results.count, _kind_of(function.function)
        results.count += len(rows)
        is_plain = PLAIN_TYPES.issuperset(map(type, chain.from_iterable(rows)))
        for number, row in enumerate(rows[:1] if is_plain else rows, first):
            try:
                call, needs = self._packer.pack_arguments(function, row)
            except MapReduceError as error:
                results.take(number, [error])
            else:
                calls = [*zip(repeat(call[0]), rows)] if is_plain else [call]
                self._dispatcher.add(CallRange(results, number, calls), needs, kind)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more calls. The job ends after the last one, or at Ctrl-C during the wait."""
        self._dispatcher.close(cancels=cancel_futures)
        if wait:
            self._dispatcher.wait()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._dispatcher.abort()
        self.shutdown()


def _create_job(definitions: Definitions, name: str, options: Options) -> Job:
    loop = LoopFunction(partial(run_call, definitions), StepLabel(1, "submit()"))
    return Job(loop, loop, None, name, options)


def _pickle_definitions(
    session: Session, name: str, options: Options, definitions: Definitions, function: object
) -> CodeBytes:
    """``function`` is checked for packages; the others are arguments, which may never be called."""
    try:
        return pickle_code(session, _create_job(definitions, name, options), function)[0]
    except FunctionError:
        _name_unpicklable(definitions)
        raise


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
