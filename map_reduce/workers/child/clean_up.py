"""Tracks what user code leaves to be done at a worker's exit, and does it.

Before a worker reports results, it flushes the files that user code keeps open, and tells its node
whether it needs a clean-up. Most workers need none, and are simply killed. The others run, in this
order, the ends of ``per_worker`` generators, the exit handlers that calls have registered, the
finalizers of ``multiprocessing`` and of ``per_worker`` values, and ``logging.shutdown``. Then they
close their open files, and the pipes to their child processes.

Exit handlers that an import registers do not run, as in the workers of ``multiprocessing``. The
script has imported the same modules, and can still need what their handlers would delete.
"""

from __future__ import annotations

import atexit
import gc
import io
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from map_reduce.pickling import PROCESS
from map_reduce.system.signals import filter_supported_signals
from map_reduce.workers.child.open_files import OpenFiles, close_writer
from map_reduce.workers.frames import CLEAN_UP_S_MAX, CleanUpEnded, CleanUpStarted, NeedsCleanUp

CHILD_WAIT_S = CLEAN_UP_S_MAX / 2
"""Time in which child processes can finish after their input has ended. A server never does."""


class WorkerCleanUp:
    """The clean-up of a worker. Create it before any user code runs."""

    def __init__(self, folder: Path) -> None:
        self._files = OpenFiles(folder)
        self._reported: NeedsCleanUp | None = None
        self._exit_handlers: list[partial[Any]] = []
        # The atexit module cannot list its handlers, or run only some of them.
        self._register = atexit.register
        self._unregister = atexit.unregister
        atexit.register = self._add_exit_handler
        atexit.unregister = self._remove_exit_handler
        # Each BrokenPipeError comes with this signal. Without it, assume that there was one.
        pipe_signals = filter_supported_signals("SIGPIPE")
        self._has_seen_broken_pipe = not pipe_signals
        for number in pipe_signals:
            signal.signal(number, lambda *_: setattr(self, "_has_seen_broken_pipe", True))

    def prepare_results(self, *, has_calls: bool = False) -> None:
        """Flush open files, and notify the node if this worker needs a clean-up.

        Raises:
            FunctionError: a file cannot be written.
        """
        self._files.flush(has_calls=has_calls)
        holds_data = self._files.holds_data or PROCESS.has_write_values()
        is_needed = self._files.may_exist or self._exit_handlers or _list_finalizers()
        state = NeedsCleanUp(holds_data)
        if (is_needed or holds_data or self._reported) and state != self._reported:
            self._reported = state
            PROCESS.notify_node(state)

    def run(self, *, is_healthy: bool) -> None:
        """Run all steps, even if one fails, and report the errors to the node."""
        # Imported lazily, because most workers need no clean-up.
        from map_reduce.workers import values

        PROCESS.notify_node(CleanUpStarted(is_healthy))
        values.clean_up()
        for name, step in self._list_steps():
            with values.reporting_clean_up_errors(name):
                step()
        PROCESS.notify_node(CleanUpEnded())

    def _list_steps(self) -> Iterator[tuple[str, Callable[[], object]]]:
        import logging

        from map_reduce.workers import values

        while self._exit_handlers:
            yield "a function of atexit.register", self._exit_handlers.pop()
        for finalizer in _list_finalizers():
            yield "a function of multiprocessing.util.Finalize", finalizer
        # A remote file has no descriptor.
        has_files = values.holds_files() or self._files.has_descriptors()
        # Keep the files open until they are closed below, because their finalizers hide errors.
        files = self._files.list_writers() if has_files else []
        files = [file for file in files if issubclass(type(file), io.IOBase)]
        yield "a per_worker value", values.release
        yield "a log handler", logging.shutdown
        for writer in self._files.list_writers() if has_files else ():
            yield f"an open {type(writer).__name__}", partial(close_writer, writer)
        yield "a child process", partial(_finish_children, allows_loss=self._has_seen_broken_pipe)

    def _add_exit_handler(self, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
        from map_reduce.pickling.ownership import find_import_site

        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        is_by_library = package in sys.stdlib_module_names or package == "map_reduce"
        if not is_by_library and find_import_site() is None:
            self._exit_handlers.append(partial(function, *arguments, **keywords))
        return self._register(function, *arguments, **keywords)

    def _remove_exit_handler(self, function: Any, /) -> None:
        self._exit_handlers = [one for one in self._exit_handlers if one.func != function]
        self._unregister(function)


def _finish_children(*, allows_loss: bool) -> None:
    """Close the input pipes of child processes, and wait until they have processed their input.

    Args:
        allows_loss: whether to ignore input that a child can no longer get. The data of a failed
            write stays in the pipe's buffer, so closing repeats an error that a call has handled.
    """
    subprocess = sys.modules.get("subprocess")
    if subprocess is None:
        return
    children = [one for one in gc.get_objects() if issubclass(type(one), subprocess.Popen)]
    children = [child for child in children if getattr(child, "stdin", None) is not None]
    for child in children:
        with suppress(OSError) if allows_loss else nullcontext():
            child.stdin.close()
    deadline_s = time.monotonic() + CHILD_WAIT_S
    for child in children:
        with suppress(subprocess.TimeoutExpired):
            child.wait(deadline_s - time.monotonic())


def _list_finalizers() -> list[Callable[[], object]]:
    """Return the finalizers that ``multiprocessing`` runs at a process's exit, in its order."""
    registry = dict(getattr(sys.modules.get("multiprocessing.util"), "_finalizer_registry", {}))
    keys = [key for key in registry if key[0] is not None]
    return [registry[key] for key in sorted(keys, reverse=True)]
