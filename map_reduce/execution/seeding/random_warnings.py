"""Warns if functions draw random numbers that are duplicated or not reproducible.

At the end of each attempt, a :class:`RandomUseMonitor` compares the states of some generators with
their states when the watch was created. So there is no per-item cost, and an unused generator
causes no warning.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from map_reduce.pickling import generators
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.user_warnings import warn

_HINT = (
    "Use Options(seed=42) or --seed 42 to give each item its own random numbers, which are the "
    "same in every run"
)


class RandomUseMonitor:
    """Issues the warning ``text`` if numbers were drawn from any of the watched generators.

    Args:
        allows_seeding: whether to stay silent if a function seeds the generator itself. This can be
            detected only for a generator that had no explicit seed before.
    """

    def __init__(self, watched: Iterable[Any], text: str, *, allows_seeding: bool = False) -> None:
        self._states: list[tuple[Any, bytes, bool]] = []
        self._text = text
        self._allows_seeding = allows_seeding
        self._has_seen = False
        self.add(watched)

    def add(self, watched: Iterable[Any]) -> None:
        """Watch additional generators, starting from their current states."""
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
    text = f"a function draws from {problem}. {_HINT}"
    PROCESS.rng_checks.append(RandomUseMonitor(watched, text, allows_seeding=True))


def watch_unseeded_job(functions: Any, notes: Collection[str]) -> None:
    """Watch the generators of a job without a seed, for the lifetime of this process.

    Args:
        notes: contains "copied" if a generator was copied, "variable" if a generator in a global
            variable has lost its seed, and the name of each module whose global generator has lost
            its seed.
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
    """Warn about draws from a module's global generator, unless a job's function seeds it."""
    # Give NumPy a new bit generator. Calling seed() here instead would look as if the user had
    # seeded the generator explicitly.
    if hasattr(module, "set_bit_generator"):
        module.set_bit_generator(module.MT19937())
    name = module.__name__
    _watch(
        [generators.list_global_generators()[name]],
        f"{name}, but the seed that the script set with {name}.seed(…) does not reach the workers, "
        "so each run gives different numbers",
    )
