"""Warns if functions draw random numbers that the script's seed does not make reproducible.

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
        ignored: the types of generators that are not watched.
    """

    def __init__(
        self,
        watched: Iterable[Any],
        text: str = "",
        *,
        allows_seeding: bool = False,
        ignored: tuple[type, ...] = (),
    ) -> None:
        self._states: list[tuple[Any, bytes, bool]] = []
        self._text = text
        self._allows_seeding = allows_seeding
        self._ignored = ignored
        self._has_seen = False
        self.add(watched)

    def add(self, watched: Iterable[Any]) -> None:
        """Watch additional generators, starting from their current states."""
        for generator in watched:
            if not isinstance(generator, self._ignored):
                can_be_seeded = self._allows_seeding and not generators.is_seeded(generator)
                self._states.append((generator, generators.get_state(generator), can_be_seeded))

    def has_drawn(self) -> bool:
        """Return whether numbers were drawn from any of the watched generators."""
        self._has_seen = self._has_seen or any(
            generators.get_state(generator) != state
            and not (can_be_seeded and generators.is_seeded(generator))
            for generator, state, can_be_seeded in self._states
        )
        return self._has_seen

    def __call__(self) -> None:
        if self.has_drawn():
            warn(self._text)


def _watch(watched: Iterable[Any], problem: str) -> None:
    text = f"a function draws from {problem}. {_HINT}"
    PROCESS.rng_checks.append(RandomUseMonitor(watched, text, allows_seeding=True))


def watch_unseeded_job(notes: Collection[str]) -> None:
    """Watch the generators of a job without a seed, for the lifetime of this process.

    Args:
        notes: contains "variable" if a generator in a global variable has lost its seed, and the
            name of each module whose global generator has lost its seed.
    """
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
