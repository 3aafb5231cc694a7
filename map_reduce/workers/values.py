"""Creates, caches and cleans up the values of ``per_worker`` functions in this process.

A *set-up* is the call that creates a value. A worker notifies its node when a set-up starts,
finishes or fails. The node suspends the attempt's timeout during the set-up, and aborts the attempt
if the set-up fails. As a result, the failure is never attributed to a record, and user code cannot
hide it by catching the exception.

In a script, a failure is just an exception, and the next call retries the set-up. A job that runs
inside the script has its own values, as it would in a worker.

Values are cleaned up newest first, each in the thread that created it: a generator runs to its end,
and a value with a finalizer is released. The other values are released later, because clean-up code
can still fetch them. A value that the function of a ``write`` has fetched, directly or through
another value, can hold data (``clean_up_log.py``).
"""

from __future__ import annotations

import atexit
import gc
import inspect
import io
import itertools
import logging
import sys
import threading
import time
import traceback
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from map_reduce.errors import FunctionError
from map_reduce.execution.diagnostics.error_causes import (
    SetUpAborted,
    classify,
    is_inline_interruption,
)
from map_reduce.execution.diagnostics.error_text import (
    explain_limit,
    format_causes,
    format_error,
    format_frames,
    sanitize_text,
)
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.pickling import PROCESS
from map_reduce.system import processes
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.job_local import JobLocal, is_in_script
from map_reduce.util.other_threads import get_running_loop, run_in_thread
from map_reduce.util.record_clock import task_setup
from map_reduce.util.write_calls import is_writing
from map_reduce.workers.child.open_files import can_buffer_data, has_finalizer
from map_reduce.workers.frames import (
    CLEAN_UP_S_MAX,
    CleanUpFailed,
    SetUpEnded,
    SetUpFailed,
    SetUpStarted,
)

if TYPE_CHECKING:
    import asyncio

    from map_reduce.execution.files.set_ups import SetUpFiles

log = logging.getLogger(__name__)


class PerWorkerFunction(Protocol):
    """A function decorated with ``per_worker``."""

    __qualname__: str
    __wrapped__: Callable[[], Any]
    timeout_s: float


class _Value:
    """The state of one ``per_worker`` value, from the start of its set-up to its clean-up."""

    def __init__(self, maker: PerWorkerFunction, loop: asyncio.AbstractEventLoop | None) -> None:
        self.maker = maker
        self.loop = loop
        self.name = f"the per_worker function {maker.__qualname__}"
        self.number = next(_numbers)
        self.end_number = self.number
        self._store = _stores.get()
        self.failure: SetUpFailed | None = None
        self.task: asyncio.Task[None] | None = None
        # The future's result is _NONE if the set-up failed or was interrupted.
        self.future: Future[Any] = Future()
        # Mark the future as running, so that an awaiting task cannot cancel it.
        self.future.set_running_or_notify_cancel()
        self._cause: BaseException | None = None
        self._thread = threading.current_thread()
        self._thread_loop = get_running_loop()
        # The values that the set-up has fetched.
        self._dependencies: set[_Value] = set()
        self.is_for_write = False
        self.is_generator = False
        self.is_file = False
        self._started_ns = time.time_ns()
        self._files = _create_file_record(maker)

    def record_use(self) -> None:
        """Record on whose behalf the caller fetches this value."""
        if set_ups := _active_set_ups.get():
            set_ups[-1]._dependencies.add(self)
        if is_writing() or (set_ups and set_ups[-1].is_for_write):
            self._assign_to_write()
        if self._files is None and _OBSERVER in sys.modules:
            self._files = _create_file_record(self.maker)
            if self._files is not None:
                self._files.add_unobserved(self._started_ns)
        if self._files is not None:
            self._files.record_use()

    def recording_files(self) -> AbstractContextManager[None]:
        return nullcontext() if self._files is None else self._files.recording()

    def _assign_to_write(self) -> None:
        if not self.is_for_write:
            self.is_for_write = True
            for dependency in [*self._dependencies]:
                dependency._assign_to_write()

    def result(self) -> Any:
        """Wait for the set-up and return its value, or _NONE if the set-up was interrupted."""
        result = self.future.result()
        if self.failure is not None:
            PROCESS.notify_node(self.failure)
            if is_in_script():
                raise SetUpAborted(self.failure.text) from self._cause
            raise FunctionError(self.failure.text) from self._cause
        return result

    @contextmanager
    def setting_up(self, get_stack: Callable[[], traceback.StackSummary]) -> Iterator[None]:
        """Report the enclosed set-up to the node, and watch its timeout.

        The block must call :meth:`keep`. Its errors are stored, and raised later by :meth:`result`.
        """
        PROCESS.holds_values = True
        if PROCESS.is_worker:
            HEALTH.per_worker_values = self._store.values
        PROCESS.notify_node(SetUpStarted(self.number, self.name, self.maker.timeout_s))
        timer = threading.Timer(self.maker.timeout_s, self._report_timeout, (get_stack,))
        timer.daemon = True
        token = _active_set_ups.set((*_active_set_ups.get(), self))
        try:
            if PROCESS.is_worker:
                timer.start()
            yield
        except (Exception, SystemExit) as error:
            if is_inline_interruption(error):
                raise
            self._cause = error
            text = _describe(f"{self.name} failed", error)
            can_retry = classify(error).is_local or HEALTH.is_declared(error)
            self.failure = SetUpFailed(text, can_retry)
        finally:
            timer.cancel()
            _active_set_ups.reset(token)
            if not self.future.done():
                if self.failure is None or not PROCESS.is_worker:
                    self.forget()
                self._report_end_of_set_up()
                self.future.set_result(_NONE)

    def keep(self, result: Any, clean_up: Callable[[], None] | None = None) -> None:
        self.end_number = next(_numbers)
        self.is_generator = clean_up is not None
        self.is_file = issubclass(type(result), io.IOBase)
        if clean_up is not None or has_finalizer(type(result)):
            self._store.clean_ups[self] = clean_up or self.release
        if _can_hold_state(result):
            PROCESS.containers_by_maker[self.maker] = result
        self._report_end_of_set_up()
        self.future.set_result(result)

    def _report_end_of_set_up(self) -> None:
        PROCESS.notify_node(SetUpEnded(self.number))

    def holds_data(self) -> bool:
        """Return whether a ``write`` can have left data in this value that its clean-up saves."""
        if not self.is_for_write or not self._is_set_up():
            return False
        return self.is_generator or can_buffer_data(self.future.result())

    def clean_up_with(self, step: Callable[[], None]) -> None:
        """Run a step in the thread of the set-up. Only that one can close a SQLite connection."""
        with self.cleaning_up():
            run_in_thread(self._thread, self._thread_loop, step)

    def release(self) -> None:
        """Drop the value, so that Python finalizes it unless something else refers to it."""
        # None is the value of every pool's initializer, and does not need a garbage collection. The
        # worker closes all files itself, because their finalizers hide errors.
        if self.peek() is None or (self.is_file and PROCESS.is_worker):
            return
        if not PROCESS.is_worker:
            self.forget()
        PROCESS.containers_by_maker.pop(self.maker, None)
        self.clean_up_with(self._drop)

    def peek(self) -> Any:
        """Return the value if it exists, or else None."""
        return self.future.result() if self._is_set_up() else None

    def _is_set_up(self) -> bool:
        return self.future.done() and self.future.exception() is None

    def _drop(self) -> None:
        errors: list[BaseException | None] = []
        hook = sys.unraisablehook
        sys.unraisablehook = lambda unraisable: errors.append(unraisable.exc_value)
        try:
            self.future = Future()
            # A second set-up could truncate the file that the first one has written.
            self.future.set_exception(FunctionError(f"{self.name} has been cleaned up"))
            gc.collect()
        finally:
            sys.unraisablehook = hook
        for error in filter(None, errors):
            raise error

    def forget(self) -> None:
        self._store.values.pop((self.maker, self.loop), None)
        self._store.clean_ups.pop(self, None)

    def cleaning_up(self) -> AbstractContextManager[None]:
        return reporting_clean_up_errors(self.name, self._store)

    def _report_timeout(self, get_stack: Callable[[], traceback.StackSummary]) -> None:
        own = [frame for frame in get_stack() if not frame.filename.startswith(PACKAGE_FOLDER)]
        began = SetUpStarted(self.number, self.name, self.maker.timeout_s)
        text = f"{began.describe_timeout()}\n{''.join(traceback.format_list(own))}"
        PROCESS.notify_node(SetUpFailed(sanitize_text(text.rstrip())))


class _Store:
    """The ``per_worker`` values of a process, or of a job that runs inside the script."""

    def __init__(self) -> None:
        self.values: dict[tuple[PerWorkerFunction, asyncio.AbstractEventLoop | None], _Value] = {}
        # Clean-up functions, in the order in which their set-ups finished.
        self.clean_ups: dict[_Value, Callable[[], None]] = {}
        # The first error in a clean-up that has run in the script.
        self.failure = ""

    def has_write_values(self) -> bool:
        return any(value.holds_data() for value in [*self.values.values()])

    def clean_up(self) -> None:
        while self.clean_ups:
            self.clean_ups.popitem()[1]()

    def release(self) -> None:
        # A set-up starts before those that it uses, but ends after them.
        for value in sorted(self.values.values(), key=lambda one: -one.end_number):
            value.release()

    def end_inline_job(self) -> None:
        """Clean up, and raise FunctionError if that has failed."""
        self.clean_up()
        self.release()
        if self.failure:
            raise FunctionError(self.failure)


_NONE = object()
_OBSERVER = "map_reduce.execution.files.observer"
_numbers = itertools.count()
_stores = JobLocal(_Store, _Store.end_inline_job)
# A forked child holds on to its parent's values, so that the garbage collector does not run their
# clean-up code.
_inherited: list[object] = []
_active_set_ups: ContextVar[tuple[_Value, ...]] = ContextVar("set-ups under way", default=())


def get(maker: PerWorkerFunction) -> Any:
    """Return a ``per_worker`` function's value, or a coroutine for it if the function is async.

    Raises:
        FunctionError: the set-up failed.
    """
    value = _stores.get().values.get((maker, None))
    if value is None and _is_async(maker.__wrapped__):
        return _get_async(maker)
    result = _NONE
    if value is not None and value.future.done():
        value.record_use()
        result = value.result()
    while result is _NONE:
        value, is_new = _claim(maker, None)
        value.record_use()
        with task_setup():
            if is_new:
                _set_up(value)
            result = value.result()
    return result


def clean_up() -> None:
    """Run the ends of the ``per_worker`` generators, and release the values with finalizers."""
    _stores.get().clean_up()


def release() -> None:
    """Release all remaining values. Call after :func:`clean_up`."""
    _stores.get().release()


def holds_files() -> bool:
    """Return whether a ``per_worker`` value is a file object."""
    return any(value.is_file for value in [*_stores.get().values.values()])


@contextmanager
def reporting_clean_up_errors(name: str, store: _Store | None = None) -> Iterator[None]:
    """Report an error of a clean-up instead of raising it, so that other clean-ups still run."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  user code can raise anything
        text = _describe(f"{name} failed to clean up", error)
        if PROCESS.is_worker:
            PROCESS.notify_node(CleanUpFailed(text))
            return
        log.warning("%s", text)
        if store is not None:
            store.failure = store.failure or text


def _create_file_record(maker: PerWorkerFunction) -> SetUpFiles | None:
    """Return a record for the files of a value, or None unless a run with the cache is active."""
    # Only such a run imports the observer, and another thread can still be importing it.
    if not getattr(sys.modules.get(_OBSERVER), "is_observing", bool)():
        return None
    from map_reduce.execution.files.set_ups import SetUpFiles

    return SetUpFiles(maker)


def _can_hold_state(value: Any) -> bool:
    """Return whether a new value is an empty container or a counter, unlike a lookup table."""
    kind = type(value)
    if kind in (set, dict, list, deque, Counter, defaultdict, OrderedDict):
        return not value
    return kind in (itertools.count, itertools.cycle)


def _is_async(function: Callable[[], Any]) -> bool:
    return any(
        inspect.iscoroutinefunction(layer) or inspect.isasyncgenfunction(layer)
        for layer in (function, inspect.unwrap(function))
    )


def _claim(maker: PerWorkerFunction, loop: asyncio.AbstractEventLoop | None) -> tuple[_Value, bool]:
    """Get or create the function's ``_Value``. Also return whether the caller must set it up."""
    values = _stores.get().values
    if (value := values.get((maker, loop))) is None:
        new = _Value(maker, loop)
        # setdefault is atomic, so exactly one thread wins a race to create the value.
        if (value := values.setdefault((maker, loop), new)) is new:
            return value, True
    if value in _active_set_ups.get() and not value.future.done():
        raise FunctionError(f"{value.name} depends on its own value")
    return value, False


def _set_up(value: _Value) -> None:
    thread = threading.get_ident()
    with value.setting_up(lambda: traceback.extract_stack(sys._current_frames().get(thread))):
        with value.recording_files(), _set_up_seeding_context(value.name) as results:
            made = value.maker.__wrapped__()
            results.append(
                _check_yielded_value(next(made, _NONE)) if inspect.isgenerator(made) else made
            )
        value.keep(results[0], partial(_finish, value, made) if inspect.isgenerator(made) else None)


def _set_up_seeding_context(name: str) -> AbstractContextManager[list[Any]]:
    # Only jobs with a seed import this module.
    seeding = sys.modules.get("map_reduce.execution.seeding.seeders")
    return nullcontext([]) if seeding is None else seeding.seeded_set_up(name)


def _finish(value: _Value, generator: Iterator[Any]) -> None:
    value.clean_up_with(lambda: _check_exhausted(next(generator, _NONE)))


async def _get_async(maker: PerWorkerFunction) -> Any:
    import asyncio

    loop = asyncio.get_running_loop()
    result = _NONE
    while result is _NONE:
        value, is_new = _claim(maker, loop)
        value.record_use()
        if is_new:
            value.task = loop.create_task(_hold_async_value(value))
        if not value.future.done():
            with task_setup():
                await asyncio.wrap_future(value.future)
        result = value.result()
    return result


async def _hold_async_value(value: _Value) -> None:
    """Set up an async value, then wait, and clean it up when this task is cancelled.

    A dedicated task lets the set-up survive the cancellation of a caller. It also runs both halves
    of a generator in the same task, which some client libraries require.
    """
    import asyncio

    made: Any = None
    ended = threading.Event()
    with value.setting_up(lambda: _extract_coroutine_stack(made)):
        made = value.maker.__wrapped__()
        try:
            yields = inspect.isasyncgen(made)
            with value.recording_files(), _set_up_seeding_context(value.name) as results:
                results.append(
                    _check_yielded_value(await anext(made, _NONE)) if yields else await made
                )
            value.keep(results.pop(), partial(_cancel, value, ended) if yields else None)
        except asyncio.CancelledError as error:
            # Treat cancellation as a failure. Otherwise the callers would retry forever.
            raise RuntimeError("it was cancelled") from error
    if value.failure is not None:
        return
    try:
        await asyncio.Event().wait()
    finally:
        value.forget()
        if inspect.isasyncgen(made):
            with value.cleaning_up():
                _check_exhausted(await anext(made, _NONE))
        ended.set()


def _cancel(value: _Value, ended: threading.Event) -> None:
    """Cancel the task that holds an async generator, and wait for the generator to clean up."""
    import asyncio

    loop = value.loop
    task = value.task
    assert loop is not None
    assert task is not None
    own_loop = asyncio._get_running_loop()
    if loop.is_closed() or loop is own_loop or (own_loop and not loop.is_running()):
        # This thread can neither run the loop nor wait for it.
        return
    loop.call_soon_threadsafe(task.cancel)
    with value.cleaning_up():
        if loop.is_running():
            ended.wait(CLEAN_UP_S_MAX)
        else:
            loop.run_until_complete(asyncio.wait([task], timeout=CLEAN_UP_S_MAX))
        if not ended.is_set():
            raise TimeoutError(f"it did not finish within {CLEAN_UP_S_MAX:g} s")


def _extract_coroutine_stack(awaitable: Any) -> traceback.StackSummary:
    """Return the stack of a coroutine or async generator, following its chain of awaits."""
    frames = []
    while frame := getattr(awaitable, "cr_frame", None) or getattr(awaitable, "ag_frame", None):
        frames.append((frame, frame.f_lineno))
        awaitable = getattr(awaitable, "cr_await", None) or getattr(awaitable, "ag_await", None)
    return traceback.StackSummary.extract(iter(frames))


def _check_yielded_value(result: Any) -> Any:
    if result is _NONE:
        raise RuntimeError("the generator ended before it yielded a value")
    return result


def _check_exhausted(result: Any) -> None:
    if result is not _NONE:
        raise RuntimeError("the generator yielded a second value")


def _describe(what: str, error: BaseException) -> str:
    lines = [f"{what}: {format_error(error)}"]
    if explanation := explain_limit(error) or PROCESS.explain(error):
        lines.append(f"  {explanation}")
    lines += format_frames(error.__traceback__)
    return sanitize_text("\n".join([*lines, *format_causes(error)]))


def _reset_after_fork() -> None:
    """Drop inherited values in a forked child, because two processes cannot share a connection."""
    store = _stores.get()
    _inherited.append((dict(store.values), dict(store.clean_ups)))
    store.values.clear()
    store.clean_ups.clear()
    store.failure = ""
    PROCESS.notify_node = lambda message: None


PROCESS.has_write_values = lambda: _stores.get().has_write_values()
processes.at_fork(after_in_child=_reset_after_fork)
atexit.register(clean_up)
