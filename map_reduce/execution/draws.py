"""Warns if functions draw random numbers that are not what the script has meant.

A :class:`DrawWatch` compares the states of generators at the end of each attempt with those at its
own beginning. So it costs nothing for each item, and a generator that is not used causes nothing.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from map_reduce.execution.seeding import list_carried
from map_reduce.pickling import generators
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.user_warnings import warn

CHECKED_CALLS = 100
"""So many first calls of a function without a seed are checked, and then one of each so many."""

_ADVICE = (
    "Write Options(seed=42), or --seed 42: then each item gets numbers of its own, which are the "
    "same in every run"
)


class DrawWatch:
    """Warns with ``text`` if one of some generators is used, unless ``is_meant`` agrees."""

    def __init__(
        self,
        watched: Iterable[Any],
        text: str,
        is_meant: Callable[[Any], bool] = lambda generator: False,
    ) -> None:
        self._states = [(generator, generators.get_state(generator)) for generator in watched]
        self._text = text
        self._is_meant = is_meant
        self._has_seen = False

    def __call__(self) -> None:
        self._has_seen = self._has_seen or any(
            generators.get_state(generator) != state and not self._is_meant(generator)
            for generator, state in self._states
        )
        if self._has_seen:
            warn(self._text)


def watch_unseeded_job(functions: Any, notes: Collection[str]) -> None:
    """Watch the generators of a job without a seed, for the life of this process.

    Args:
        notes: "copied" if a generator was copied, "variable" if one in a global variable has lost
            its seed, and the names of the modules whose global generator has.
    """
    if "copied" in notes or "variable" in notes:
        found = generators.find_generators(functions)
        shared = [carried.generator for carried in found if not carried.is_one_of_many]
        copied = [value for value in shared if value not in PROCESS.new_generators]
        text = (
            "a function draws from a random generator of the script. Each worker has a copy of it, "
            f"so all workers draw the same numbers. {_ADVICE}"
        )
        PROCESS.draw_watches.append(DrawWatch(copied if "copied" in notes else (), text))
        renewed = [value for value in shared if value not in copied]
        text = (
            "a function draws from a random generator in a global variable. Its seed does not "
            f"reach the workers, so each run gives other numbers. {_ADVICE}"
        )
        PROCESS.draw_watches.append(DrawWatch(renewed if "variable" in notes else (), text))
    when_imported({name: _watch_global for name in ("random", "numpy.random") if name in notes})


def _watch_global(module: Any) -> None:
    """Watch a global generator. If a function seeds it itself, the numbers are meant."""
    if hasattr(module, "set_bit_generator"):  # this library's own ``seed()`` would look chosen
        module.set_bit_generator(module.MT19937())
    name = module.__name__
    text = (
        f"a function draws from {name}, but the seed that the script has set with {name}.seed(…) "
        f"does not reach the workers, so each run gives other numbers. {_ADVICE}"
    )
    generator = generators.list_global_generators()[name]
    PROCESS.draw_watches.append(DrawWatch([generator], text, generators.is_seeded))


@contextmanager
def watching_concurrent_calls(function: Any) -> Iterator[None]:
    """Watch calls that run side by side, in a job with a seed. No two workers draw alike."""
    if "numpy" in sys.modules:
        importlib.import_module("numpy.random")  # NumPy would wait for the first draw
    watched = [*generators.list_global_generators().values(), *list_carried(function)]
    for generator in watched:
        generators.set_seed(generator, int.from_bytes(os.urandom(16), "big"))
    watch = DrawWatch(
        watched,
        "a function whose calls run side by side draws random numbers. These calls share their "
        "generators, so Options(seed=) cannot make the numbers repeat. Draw them in a step before "
        "it, and pass them in the item; or write concurrency=1",
    )
    PROCESS.draw_watches.append(watch)
    try:
        yield
    finally:
        PROCESS.draw_watches.remove(watch)


class WatchedFunction:
    """A function that gets no seed in a job that has one, because no item stands behind a call."""

    def __init__(self, function: Callable[..., Any], role: str) -> None:
        self.function = function
        self.role = role
        self._calls = 0

    def __call__(self, *arguments: Any) -> Any:
        self._calls += 1
        if self._calls > CHECKED_CALLS and self._calls % CHECKED_CALLS:
            return self.function(*arguments)
        watch = DrawWatch(
            [*generators.list_global_generators().values(), *list_carried(self.function)],
            f"{self.role} draws random numbers, and Options(seed=) cannot make these repeat. Draw "
            "them in map or in reduce",
        )
        result = self.function(*arguments)
        watch()
        return result
