"""Implements ``server.executor``, a ``concurrent.futures.Executor`` on the server's workers.

``submit`` pickles a call (``call_pickling.py``), and ``dispatch.py`` sends it and completes its
future. Each call becomes an item of a loop whose function executes that call
(``execution/loops/submitted_calls.py``).
"""

from __future__ import annotations

import concurrent.futures
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from concurrent.futures import Future
from functools import cache, partial
from itertools import chain, count, islice, repeat
from typing import Any, ParamSpec, TypeVar

from msgspec.structs import replace

from map_reduce.client.executors import interrupts
from map_reduce.client.executors.call_pickling import CallSerializer, Definitions, SharedFunction
from map_reduce.client.executors.dispatch import CallDispatcher
from map_reduce.client.executors.inline_dispatch import InlineDispatcher
from map_reduce.client.executors.pool_arguments import PoolArguments, check_map_arguments
from map_reduce.client.executors.queued_calls import CallRange, FutureRecipient, MapRecipient
from map_reduce.client.inputs.items.chunking import is_standard_collection
from map_reduce.client.loops.context import LoopContext, without_time_limit
from map_reduce.client.loops.dependencies import CodeBytes
from map_reduce.client.loops.functions import pickle_code
from map_reduce.client.reporting.failures import check_picklable
from map_reduce.errors import ConfigError, FunctionError, MapReduceError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.loops.submitted_calls import PLAIN_TYPES, run_call
from map_reduce.job import Job, Options
from map_reduce.plan.labels import StepLabel
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.large_values import SeparateBuffers
from map_reduce.system import signals

P = ParamSpec("P")
T = TypeVar("T")

RANGE_CALLS = 4096
"""Number of items from a collection that ``map`` queues at a time."""

_ARRAY_PACKAGES = frozenset(("array", "numpy", "pandas", "polars", "pyarrow"))
"""Packages whose arrays and columns hold all their items in memory, as a list does."""

_UNSUPPORTED_OPTIONS = (
    "cache",
    "seed",
    "concurrency",
    "rate",
    "retry",
    "calls_max",
    "on_bad_record",
)


def check_call_options(options: Options | None, method: str) -> Options:
    """Return the options for an executor's job. Raise ConfigError if one is unsupported."""
    options = without_time_limit(options)
    defaults = Options()
    for name in _UNSUPPORTED_OPTIONS:
        if getattr(options, name) != getattr(defaults, name):
            raise ConfigError(
                f"{method} does not support the option {name}, because its calls are independent "
                "of each other; use server.map(function, items) instead"
            )
    # Skip bad records, so that a call that kills its worker does not fail the other calls.
    return replace(options, on_bad_record="skip")


class ClusterExecutor(concurrent.futures.Executor):
    """An executor that runs calls on all workers.

    Create one with :meth:`ServerInterface.executor`.
    """

    def __init__(
        self,
        context: LoopContext,
        options: Options,
        name: str,
        pool: PoolArguments,
        *,
        shares_memmaps: bool = False,
    ) -> None:
        self._session = context.session
        is_inline = context.session.inline is not None
        self._pool = pool = _without_process_settings(pool) if is_inline else pool
        self._create_job = create_job = partial(_create_job, name, options, pool)
        self._packer = CallSerializer(
            partial(pickle_definitions, context.session, create_job, pool),
            initializer=pool.preparation and pool.preparation.initializer,
            shares_memmaps=shares_memmaps,
            is_inline=is_inline,
        )
        self._dispatcher = (
            InlineDispatcher(context, create_job({}))
            if is_inline
            else CallDispatcher(context, create_job({}), pool)
        )
        weakref.finalize(self, _close_in_a_thread, self._dispatcher).atexit = False

    @property
    def _max_workers(self) -> int:
        """The pool size. Dask and other libraries read this attribute of the standard executors."""
        return self._pool.workers_max or self._session.capacity()[0]

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule ``fn(*args, **kwargs)`` and return a future for its result.

        The call uses the values that the arguments have when it is submitted.

        >>> with server.executor() as executor:
        ...     executor.submit(pow, 2, 10).result()
        1024

        Raises:
            RuntimeError: the executor was shut down, or its initializer failed. Any other error is
                set on the future.
        """
        return self._submit((fn, args, kwargs), get_call_kind(fn))

    def _submit(
        self,
        unpacked: tuple[Callable[..., T], tuple[Any, ...], dict[str, Any]],
        kind: str,
        chunk_length: int = 1,
    ) -> Future[T]:
        self._dispatcher.check_open()
        future: Future[T] = Future()
        signals.make_interruptible(future)
        try:
            call, needs = self._packer.pack(unpacked)
        except MapReduceError as error:
            FutureRecipient(future).take(0, [error])
        else:
            calls = CallRange(FutureRecipient(future), 0, [call], chunk_length)
            self._dispatcher.add(calls, needs, kind)
        return future

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Schedule a call for every item immediately, and return the results in order.

        >>> with server.executor() as executor:
        ...     list(executor.map(pow, [2, 3], [3, 2]))
        [8, 9]

        Args:
            timeout: the maximum number of seconds to wait for results, counted from this call.
            chunksize: only sets the unit of ``buffersize``. Calls are batched automatically,
                according to how long they take.
            buffersize: the maximum number of chunks to read ahead of the results. By default, the
                whole input is read immediately.
        """
        ahead = check_map_arguments(chunksize, buffersize)
        deadline_s = None if timeout is None else time.monotonic() + timeout
        results = MapRecipient()
        rows = zip(*iterables, strict=False)
        if ahead is not None:
            submitted = self._submit_lazily(fn, rows)
            return _yield_buffered(deque(islice(submitted, ahead)), submitted, deadline_s)
        at_a_time = RANGE_CALLS if all(map(is_standard_collection, iterables)) else 1
        can_change_function = any(map(_can_run_user_code, iterables))
        function: SharedFunction | None = None
        while next_rows := [*islice(rows, at_a_time)]:
            self._dispatcher.check_open()
            try:
                if function is None or (can_change_function and function.has_state):
                    function = self._packer.pack_function(fn)
            except MapReduceError as error:
                results.take(results.count, [error])
                results.count += 1
                break
            self._queue_calls(function, next_rows, results)
        return results.results(deadline_s)

    def _submit_lazily(
        self, function: Callable[..., T], rows: Iterable[tuple[Any, ...]]
    ) -> Iterator[Future[T]]:
        self._dispatcher.submitted.open_inputs += 1
        try:
            yield from (self.submit(function, *row) for row in rows)
        finally:
            self._dispatcher.submitted.open_inputs -= 1

    def _queue_calls(
        self, function: SharedFunction, rows: Sequence[tuple[Any, ...]], results: MapRecipient
    ) -> None:
        first = results.count
        kind = get_call_kind(function.function)
        results.count += len(rows)
        is_plain = PLAIN_TYPES.issuperset(map(type, chain.from_iterable(rows)))
        for number, row in enumerate(rows[:1] if is_plain else rows, first):
            try:
                call, needs = self._packer.pack_arguments(function, row)
            except MapReduceError as error:
                results.take(number, [error])
            else:
                results.classes |= needs.code.classes
                calls = [*zip(repeat(call[0]), rows)] if is_plain else [call]
                self._dispatcher.add(CallRange(results, number, calls), needs, kind)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls.

        The job ends after the last call, or if Ctrl-C is pressed during the wait. If the script
        calls this method in response to Ctrl-C, running calls are stopped too.

        For example::

            executor.shutdown(cancel_futures=True)

        Args:
            wait: whether to wait for the pending calls to finish.
            cancel_futures: whether to cancel the calls that have not started.
        """
        dispatcher = self._dispatcher
        follows_ctrl_c = interrupts.is_handling_interrupt() or (
            cancel_futures and dispatcher.was_interrupted
        )
        if follows_ctrl_c and not self._pool.handles_ctrl_c:
            if cancel_futures:
                dispatcher.abort()
            elif dispatcher.is_open:
                dispatcher.interrupt()
        dispatcher.close(cancels=cancel_futures)
        if wait:
            dispatcher.wait()
            dispatcher.check_clean_up()

    def kill_workers(self) -> None:
        """Shut down immediately.

        Running calls get a ``BrokenProcessPool``, and all other calls are cancelled.

        For example::

            executor.kill_workers()
        """
        from map_reduce.client.executors.worker_death import BrokenProcessPool

        self._dispatcher.abort(BrokenProcessPool("the workers of the executor were killed"))

    terminate_workers = kill_workers

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        is_exit = isinstance(error, SystemExit) and not self._pool.handles_ctrl_c
        if isinstance(error, KeyboardInterrupt) or (is_exit and interrupts.is_handling_interrupt()):
            self._dispatcher.abort()
        self.shutdown()

    def _is_outdated(self) -> bool:
        """Return whether any state shipped to the workers with the functions has since changed."""
        try:
            return self._session.inline is None and any(
                pickle_functions(self._create_job(definitions), private=self._session.is_private)
                != code.data
                for definitions, code in self._packer.list_bundles()
            )
        except FunctionError:
            # The error is reported by the next call that needs this function.
            return True


def _can_run_user_code(iterable: Iterable[Any]) -> bool:
    """Return whether iterating could modify the script's objects, as a generator can."""
    kind = type(iterable)
    is_array = isinstance(iterable, Sized) and kind.__module__.partition(".")[0] in _ARRAY_PACKAGES
    return not (is_standard_collection(iterable) or is_array or kind in (repeat, count))


def _yield_buffered(
    ahead: deque[Future[T]], later: Iterator[Future[T]], deadline_s: float | None
) -> Iterator[T]:
    """Yield the futures' results in order, and submit one more call for each result.

    If the iteration stops early, the pending calls are cancelled.
    """
    try:
        while ahead:
            ahead += islice(later, 1)
            ahead[0].exception(None if deadline_s is None else deadline_s - time.monotonic())
            yield ahead.popleft().result()
    finally:
        for future in ahead:
            future.cancel()


def _without_process_settings(pool: PoolArguments) -> PoolArguments:
    """Adapt the pool's arguments to inline mode, where the initializer runs only once."""
    if pool.preparation is None or pool.preparation.initializer is None:
        return pool._replace(preparation=None)
    initializer = cache(pool.preparation.initializer)
    preparation = pool.preparation._replace(initializer=initializer, calls_max=None, threads=None)
    return pool._replace(preparation=preparation)


def _create_job(name: str, options: Options, pool: PoolArguments, definitions: Definitions) -> Job:
    function: Callable[[Any], Any] = partial(run_call, definitions)
    if pool.preparation is not None:
        from map_reduce.workers.preparation import PreparedCalls

        function = PreparedCalls(function, pool.preparation)
    return create_loop_job(name, options, function)


def create_loop_job(name: str, options: Options, function: Callable[[Any], Any]) -> Job:
    """Create the job for a loop whose items are calls, which ``function`` executes."""
    loop = LoopFunction(function, StepLabel(1, "submit()"))
    return Job(loop, loop, None, name, options)


def pickle_definitions(
    session: Session,
    create_job: Callable[[Definitions], Job],
    pool: PoolArguments,
    definitions: Definitions,
    function: object,
    separate: SeparateBuffers | None = None,
) -> CodeBytes:
    """Pickle the code bundle for a set of definitions.

    Only ``function`` is checked for required packages. The other definitions come from arguments,
    which may never be called.
    """
    try:
        code, avoided = pickle_code(session, create_job(definitions), function, separate=separate)
    except FunctionError:
        for value in filter(callable, definitions.values()):
            check_picklable(partial(value), getattr(value, "__name__", "the function"))
        if pool.preparation is not None and pool.preparation.initializer is not None:
            check_picklable(
                partial(pool.preparation.initializer), "the initializer with its initargs"
            )
        raise
    code.avoided = avoided
    return code


def get_call_kind(function: Any) -> str:
    """Return the function's name, which users see and which groups calls of similar duration."""
    function = function.func if isinstance(function, partial) else function
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _close_in_a_thread(dispatcher: CallDispatcher | InlineDispatcher) -> None:
    """Close the dispatcher in a new thread when its executor is garbage collected.

    Any thread can run the garbage collector, even one that holds the dispatcher's lock.
    """
    if dispatcher.is_open:
        threading.Thread(target=dispatcher.close, name="map-reduce-close").start()
