"""Makes a call in a GPU process behave as if it ran in the worker that has made it.

The worker captures a :class:`CallContext`. The GPU process runs the call in that context, and
collects its :class:`CallEffects`, which the worker then applies to its own attempt.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from map_reduce.counters import counter, counting, providing_origins
from map_reduce.errors import FunctionError
from map_reduce.pickling import torch_settings
from map_reduce.pickling.gpu_values import dump_result

if TYPE_CHECKING:
    from map_reduce.execution.files.earlier_reads import EarlierReads
    from map_reduce.execution.seeding.seeders import SeededCall
    from map_reduce.messages.call_cache import FileState

# Only runs with a seed, and runs with the cache, import these modules.
_SEEDERS = "map_reduce.execution.seeding.seeders"
_OBSERVER = "map_reduce.execution.files.observer"


class CallContext(NamedTuple):
    """The state of the calling thread that can affect a call."""

    torch_settings: dict[str, Any] | None
    seeded_call: SeededCall | None
    records_files: bool

    @classmethod
    def capture(cls) -> CallContext:
        # Another thread can still be importing these modules.
        return cls(
            torch_settings.capture(only_thread=True) if "torch" in sys.modules else None,
            getattr(sys.modules.get(_SEEDERS), "capture_call", lambda: None)(),
            getattr(sys.modules.get(_OBSERVER), "is_observing", bool)(),
        )


class CallEffects:
    """A call's counts, the new states of its random generators, and its files."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.random_states: dict[str, bytes] = {}
        self.read: tuple[FileState, ...] = ()
        self.written: set[str] = set()

    def apply(self, function: object, caller: FrameType) -> None:
        """Add the effects of a function to the attempt of the frame that has called it."""
        for name, amount in self.counts.items():
            counter(name).add(amount)
        if self.random_states:
            sys.modules[_SEEDERS].set_global_states(self.random_states)
        if self.read or self.written:
            sys.modules[_OBSERVER].add_remote_files(self.read, self.written, function, caller)


class ServedFunction:
    """A function in a GPU process, with the files that it can have kept from earlier calls."""

    # The settings that a caller has last applied. A set-up can have changed them since.
    _torch_settings: dict[str, Any] | None = None

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._earlier: EarlierReads | None = None

    def call(
        self,
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        context: CallContext,
        effects: CallEffects,
    ) -> tuple[Any, bool]:
        """Return the result and False, or the pickled items of a resulting iterator and True."""
        settings = context.torch_settings
        if settings is not None and settings != ServedFunction._torch_settings:
            importlib.import_module("torch")
            torch_settings.apply(settings, is_new_thread=True)
            ServedFunction._torch_settings = settings
        with ExitStack() as stack:
            effects.counts = stack.enter_context(counting())
            stack.enter_context(providing_origins(_reject_origin))
            if context.seeded_call is not None:
                states = effects.random_states
                stack.enter_context(context.seeded_call.resume(self._function, states))
            if context.records_files:
                stack.enter_context(self._recording_files(effects))
            result = self._function(*arguments, **keywords)
            # A generator can overwrite an item after yielding it.
            is_iterator = isinstance(result, Iterator)
            return ([*map(dump_result, result)] if is_iterator else result), is_iterator

    @contextmanager
    def _recording_files(self, effects: CallEffects) -> Iterator[None]:
        from map_reduce.execution.files import earlier_reads, file_log, observer

        observer.observe_from_now_on()
        self._earlier = self._earlier or earlier_reads.EarlierReads(self._function)
        log = file_log.FileLog()
        try:
            with log.recording(), observer.recording_threads(log):
                yield
        finally:
            effects.read = log.finish(self._earlier)
            effects.written = log.list_written_paths()


def _reject_origin() -> NoReturn:
    raise FunctionError(
        "origin() does not work inside an on_gpu function. Call it outside, and pass its result"
    )
