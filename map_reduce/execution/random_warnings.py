"""Warns if functions draw random numbers that are not what the script has meant.

A :class:`DrawWatch` compares the states of generators at the end of each attempt with those at its
own beginning. So it costs nothing for each item, and a generator that is not used causes nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from map_reduce.pickling import generators
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.user_warnings import warn

_ADVICE = (
    "Use Options(seed=42) or --seed 42 to give each item its own random numbers, which are the "
    "same in every run"
)


class DrawWatch:
    """Warns with ``text`` if one of some generators is used.

    Args:
        allows_seeding: whether the numbers are meant if a function seeds a generator itself. That
            can be told only of one that had no chosen seed.
    """

    def __init__(self, watched: Iterable[Any], text: str, *, allows_seeding: bool = False) -> None:
        self._states: list[tuple[Any, bytes, bool]] = []
        self._text = text
        self._allows_seeding = allows_seeding
        self._has_seen = False
        self.add(watched)

    def add(self, watched: Iterable[Any]) -> None:
        """Watch more generators, from their present states."""
        for generator in watched:
            can_be_seeded = self._allows_seeding and not generators.is_seeded(generator)
            self._states.append((generator, generators.get_state(generator), can_be_seeded))

    def __call__(self) -> None:
        self._has_seen = self._has_seen or any(
            generators.get_state(generator) != state
            and not (can_be_seeded and generators.is_seeded(generator))
            for generator, state, can_be_seeded in self._states
        )
        if self._has_seen:
            warn(self._text)


def _watch(watched: Iterable[Any], problem: str) -> None:
    text = f"a function draws from {problem}. {_ADVICE}"
    PROCESS.draw_watches.append(DrawWatch(watched, text, allows_seeding=True))


def watch_unseeded_job(functions: Any, notes: Collection[str]) -> None:
    """Watch the generators of a job without a seed, for the life of this process.

    Args:
        notes: "copied" if a generator was copied, "variable" if one in a global variable has lost
            its seed, and the names of the modules whose global generator has.
    """
    if "copied" in notes:
        found = generators.find_generators(functions)
        shared = [carried.generator for carried in found if not carried.is_one_of_many]
        _watch(
            (generator for generator in shared if generator not in PROCESS.new_generators),
            "a random generator of the script. Each worker has a copy of it, so all workers draw "
            "the same numbers",
        )
    _watch(
        PROCESS.lost_seeds,
        "a random generator in a global variable. Its seed does not reach the workers, so each run "
        "gives different numbers",
    )
    when_imported({name: _watch_global for name in ("random", "numpy.random") if name in notes})


def _watch_global(module: Any) -> None:
    """Watch a global generator. If a function seeds it itself, the numbers are meant."""
    if hasattr(module, "set_bit_generator"):  # this library's own ``seed()`` would look chosen
        module.set_bit_generator(module.MT19937())
    name = module.__name__
    _watch(
        [generators.list_global_generators()[name]],
        f"{name}, but the seed that the script set with {name}.seed(…) does not reach the workers, "
        "so each run gives different numbers",
    )
