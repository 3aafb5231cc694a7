"""Seeds the random generators before each call of a function, in a job that has a seed.

The numbers of a call depend on three things, and on nothing that the scheduler decides::

    the job's seed ──┐
    the step ────────┼─▶ digest ─▶ a seed for ``random``, one for ``numpy.random``, and one for
    the item's place ┘             each generator that the function carries

The client wraps the functions (``client/seeding.py``, ``pipeline/placing.py``). So the loops that
call them know nothing of seeds, and jobs without one pay nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from map_reduce.counters import origin
from map_reduce.execution.places import InputPlaces, digest_text, place_of_key
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.pickling import generators
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.running_task import running_task

NamedGenerators = dict[str, Any]


class _ProcessGenerators:
    """The generators of this process, and the call for which they were seeded last."""

    def __init__(self) -> None:
        self.seed: int | None = None
        self.call = ""
        self.common: NamedGenerators = {}  # the global ones, and those in values of ``per_worker``
        self.carried: NamedGenerators = {}  # by the function of that call
        self._of_functions: dict[int, tuple[Any, NamedGenerators]] = {}

    def find_carried(self, function: Any) -> NamedGenerators:
        if id(function) not in self._of_functions:
            self._of_functions[id(function)] = function, _find_named("", function)
        return self._of_functions[id(function)][1]

    def begin_call(self, seed: int, call: str, carried: NamedGenerators) -> None:
        is_first = self.seed is None
        self.seed, self.call, self.carried = seed, call, carried
        self.set_seeds(carried | self.common)
        if is_first:  # a function can import NumPy in the middle of a call
            when_imported(dict.fromkeys(("random", "numpy.random"), self._add_global))

    def _add_global(self, module: Any) -> None:
        self.add({module.__name__: generators.list_global_generators()[module.__name__]})

    def add(self, new: NamedGenerators) -> None:
        self.common |= new
        self.set_seeds(new)

    def set_seeds(self, named: NamedGenerators) -> None:
        for name, generator in named.items():
            digest = digest_text(f"{self.seed} {name} {self.call}")
            generators.set_seed(generator, int.from_bytes(digest, "big"))


_process = _ProcessGenerators()


def _find_named(name: str, root: Any) -> NamedGenerators:
    found = generators.find_generators(root)
    return {f"{name}#{number}": carried.generator for number, carried in enumerate(found)}


class Seeder(msgspec.Struct, frozen=True):
    """Seeds the calls of one step. No two steps of a job have the same ``step``."""

    seed: int
    step: str

    def name_call(self, place: str) -> str:
        """Return a text that decides the numbers for the item at this place."""
        return f"{self.seed} {self.step} {place}"

    def prepare(self, function: Any, place: str) -> None:
        """Seed all generators, for a call of the function with the item at this place."""
        PROCESS.seeds_calls = True
        _process.begin_call(self.seed, self.name_call(place), _process.find_carried(function))


def list_carried(function: Any) -> Iterable[Any]:
    """Return the generators that a function carries."""
    return _process.find_carried(function).values()


@contextmanager
def seeded_set_up(name: str) -> Iterator[list[Any]]:
    """Give the set-up of a worker numbers of its own, so that all workers make the same value, and
    the present item loses none. Generators in what is added to the list are seeded from then on."""
    call, used = _process.call, _process.carried | _process.common
    states = {key: generators.get_state(generator) for key, generator in used.items()}
    _process.call = f"the set-up {name}"
    _process.set_seeds(used)
    values: list[Any] = []
    try:
        yield values
    finally:
        _process.call = call
        _process.set_seeds(_process.common)
        for key, state in states.items():
            generators.set_state(used[key], state)
    made = _find_named(name, values).items()
    _process.add({key: generator for key, generator in made if generator not in used.values()})


class SeededMap(msgspec.Struct, frozen=True):
    """The map function of a job with a seed."""

    function: Callable[[Any, Any], Any]
    seeder: Seeder
    inputs: tuple[InputPlaces, ...]

    def __call__(self, key: Any, value: Any) -> Any:
        self.seeder.prepare(self.function, self.find_place(key))
        return self.function(key, value)

    def find_place(self, key: Any) -> str:
        """Return the place of the record that is being mapped."""
        number = running_task().input
        places = self.inputs[number]
        return f"{number} {place_of_key(key) if places.by_key else places.of_record(*origin())}"


class SeededReduce(msgspec.Struct, frozen=True):
    """The reduce function of a job or a step with a seed."""

    function: Callable[[Any, Any], Any]
    seeder: Seeder

    def __call__(self, key: Any, values: Any) -> Any:
        self.seeder.prepare(self.function, place_of_key(key))
        return read_iterator(self.function(key, values))  # before the next key's seeds
