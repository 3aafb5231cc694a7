"""Seeds the random generators before each call of a user's function, if the job has a seed.

A call's random numbers depend on three values, none of which the scheduler influences::

    the job's seed ───────┐
    the step ─────────────┼─▶ digest ─▶ seeds for ``random``, for ``numpy.random``, and for
    the item's seed path ─┘             each generator that the function references

The client wraps the functions (``client/inputs/seeding.py``,
``client/pipeline/planning/seed_paths.py``). So the loops that call them are unaware of seeds, and
jobs without a seed have no overhead.
"""

from __future__ import annotations

import importlib
import os
import random
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from map_reduce.counters import origin
from map_reduce.errors import FunctionError
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.seeding.random_warnings import RandomUseMonitor
from map_reduce.execution.shuffle.serialization import read_iterator
from map_reduce.pickling import generators
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.plan.places import InputPlaces, digest_string, seed_path_of_key
from map_reduce.util.job_local import SCRIPT_JOB, JobLocal
from map_reduce.util.running_task import running_task

if TYPE_CHECKING:
    from map_reduce.plan.plan import CallSeeder

NamedGenerators = dict[str, Any]

CHECKED_CALLS = 100
"""Sampling interval for checking whether an unseeded function draws random numbers.

The first ``CHECKED_CALLS`` calls are all checked.
"""


class _JobGenerators:
    """A job's random generators in this process, and the call for which they were last seeded."""

    def __init__(self) -> None:
        self.seed: int | None = None
        self.call = ""
        # The global generators, and the generators inside `per_worker` values.
        self.common: NamedGenerators = {}
        # The generators that the function of the current call references.
        self.carried: NamedGenerators = {}
        # This watch is set only while calls run concurrently.
        self.concurrent_watch: RandomUseMonitor | None = None
        # The suspended calls whose states are still in the generators.
        self.suspended: list[SuspendedCall] = []
        self._of_functions: dict[int, tuple[Any, NamedGenerators]] = {}
        self._called_once: set[int] = set()
        self._script_job = SCRIPT_JOB.get()
        # In inline mode, the original states of the script's generators, to be restored later.
        self._borrowed: dict[Any, bytes] = {}

    def find_function_generators(self, function: Any) -> NamedGenerators:
        if id(function) not in self._of_functions:
            self._of_functions[id(function)] = function, _find_named_generators("", function)
            self._called_once.add(id(function))
        elif id(function) in self._called_once:
            self._called_once.remove(id(function))
            self._watch_stored_generators(function)
        return self._of_functions[id(function)][1]

    def _watch_stored_generators(self, function: Any) -> None:
        """Watch any random generators that a function created and stored during its first call.

        The job's seed does not apply to these generators, so drawing from them causes a warning.
        """
        known = [*self._of_functions[id(function)][1].values(), *self.common.values()]
        kept = {*_find_named_generators("", function).values()}.difference(known)
        text = (
            "a function creates a random generator in one call, and draws from it in later ones. "
            "Options(seed=) does not reach it, so workers can draw the same numbers. Create it in "
            "the script, or in a function with @per_worker"
        )
        PROCESS.rng_checks.append(RandomUseMonitor(kept, text, allows_seeding=True))

    def start_call(self, seed: int, call: str, carried: NamedGenerators) -> None:
        while self.suspended:
            self.suspended.pop().save()
        is_first = self.seed is None
        self.seed = seed
        self.call = call
        self.carried = carried
        self.set_seeds(carried | self.common)
        if is_first:
            if self._script_job is not None:
                self._script_job.after_attempt.callback(self._restore_script_states)
            # Register an import hook, because a function can import NumPy in the middle of a call.
            when_imported(dict.fromkeys(("random", "numpy.random"), self._add_global))

    def _restore_script_states(self) -> None:
        """Restore the script's random generators to their states from before the attempt."""
        self.seed = None
        while self._borrowed:
            generators.set_state(*self._borrowed.popitem())

    def _add_global(self, module: Any) -> None:
        self.add({module.__name__: generators.list_global_generators()[module.__name__]})

    def add(self, new: NamedGenerators) -> None:
        self.common |= new
        self.set_seeds(new)
        if self.concurrent_watch is not None:
            self.concurrent_watch.add(new.values())

    def set_seeds(self, named: NamedGenerators) -> None:
        for name, generator in named.items():
            if self._script_job is not None and generator not in self._borrowed:
                self._borrowed[generator] = generators.get_state(generator)
            digest = digest_string(f"{self.seed} {name} {self.call}")
            generators.set_seed(generator, int.from_bytes(digest, "big"))


_job_generators = JobLocal(_JobGenerators)


class SuspendedCall:
    """Preserves a generator function's random numbers while later steps run in a ``with`` block.

    The states are copied only if one of these steps seeds the random generators.
    """

    def __init__(self) -> None:
        self._own = _job_generators.get()
        self._saved: tuple[str, NamedGenerators, dict[Any, bytes]] | None = None

    def __enter__(self) -> None:
        self._own.suspended.append(self)

    def save(self) -> None:
        """Copy the states of the random generators, which are about to be seeded."""
        own = self._own
        used = (own.carried | own.common).values()
        self._saved = own.call, own.carried, {one: generators.get_state(one) for one in used}

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        own = self._own
        saved = self._saved
        self._saved = None
        if saved is None:
            own.suspended.remove(self)
        # A generator that is being closed must not disturb the call that is running by then.
        elif kind is None:
            own.call, own.carried, states = saved
            own.set_seeds({name: one for name, one in own.common.items() if one not in states})
            for generator, state in states.items():
                generators.set_state(generator, state)


def _find_named_generators(name: str, root: Any) -> NamedGenerators:
    found = generators.find_generators(root)
    return {f"{name}#{number}": generator for number, generator in enumerate(found)}


class Seeder(msgspec.Struct, frozen=True):
    """Seeds the random generators before each call of a step's function.

    ``step`` identifies the step, and is unique within the job.
    """

    seed: int
    step: str

    def name_call(self, place: str) -> str:
        """Return the string that seeds the call for the item at seed path ``place``."""
        return f"{self.seed} {self.step} {place}"

    def prepare(self, function: Any, place: str) -> None:
        """Seed all generators for calling ``function`` with the item at seed path ``place``."""
        own = _job_generators.get()
        own.start_call(self.seed, self.name_call(place), own.find_function_generators(function))

    def find_concurrent_draw(self) -> FunctionError | None:
        """Return an error if calls that run concurrently have drawn random numbers."""
        watch = _job_generators.get().concurrent_watch
        if watch is None or not watch.has_drawn():
            return None
        error = FunctionError(
            "the function draws random numbers while its calls run concurrently. These calls share "
            "their generators, so Options(seed=) cannot make the numbers reproducible. Draw them "
            "in an earlier step and pass them in the item, or set concurrency=1. For a delay, draw "
            "from random.SystemRandom()"
        )
        return reject_result(error)


class HarmlessSeeder(Seeder, frozen=True):
    """A seeder for a function that uses no random generator itself (``analysis/harmless.py``).

    Such a function can draw random numbers only through the item that it receives.
    """

    def __repr__(self) -> str:
        """Return the same repr as the equivalent :class:`Seeder`.

        The repr is part of cache keys, and both classes produce the same random numbers.
        """
        return repr(Seeder(self.seed, self.step))


@contextmanager
def watch_concurrent_calls(seeder: CallSeeder, function: Any) -> Iterator[None]:
    """Watch the generators while calls run concurrently, for ``Seeder.find_concurrent_draw``.

    The generators get a random seed, so that no two workers draw the same numbers.
    """
    if "numpy" in sys.modules:
        # NumPy would import this submodule only on the first draw.
        importlib.import_module("numpy.random")
    seeder.prepare(function, os.urandom(16).hex())
    own = _job_generators.get()
    # Packages use `random` for the delays between their retries, on which no result depends.
    ignored = () if generators.is_used_by(function) else (random.Random,)
    own.concurrent_watch = RandomUseMonitor((own.carried | own.common).values(), ignored=ignored)
    try:
        yield
    finally:
        own.concurrent_watch = None


@contextmanager
def seeded_set_up(name: str) -> Iterator[list[Any]]:
    """Seed the generators separately while a ``per_worker`` function runs.

    All workers then compute the same value, and the current item's random numbers are unaffected.
    The caller appends the value to the yielded list, so that its generators are seeded from then
    on.
    """
    values: list[Any] = []
    own = _job_generators.get()
    if own.seed is None:
        yield values
        return
    # Reseeding would disturb the generator states of calls that are running concurrently.
    is_serial = own.concurrent_watch is None
    with _separate_seed_scope(f"the set-up {name}") if is_serial else nullcontext():
        yield values
    used = (own.carried | own.common).values()
    created = _find_named_generators(name, values).items()
    own.add({key: generator for key, generator in created if generator not in used})


@contextmanager
def _separate_seed_scope(other_call: str) -> Iterator[None]:
    own = _job_generators.get()
    call = own.call
    used = own.carried | own.common
    states = {key: generators.get_state(generator) for key, generator in used.items()}
    own.call = other_call
    own.set_seeds(used)
    try:
        yield
    finally:
        own.call = call
        own.set_seeds(own.common)
        for key, state in states.items():
            generators.set_state(used[key], state)


class SeededCall(NamedTuple):
    """A worker's current call, with the states of its global generators, for a GPU process."""

    seed: int
    call: str
    states: dict[str, bytes]

    @contextmanager
    def resume(self, function: Any, changed: dict[str, bytes]) -> Iterator[None]:
        """Continue the call's random numbers, and add the states that change to ``changed``.

        Raises:
            FunctionError: the block has drawn from a generator of which the worker has its own.
        """
        own = _job_generators.get()
        own.start_call(self.seed, self.call, own.find_function_generators(function))
        set_global_states(self.states)
        shared = generators.list_global_generators()
        others = (one for name, one in (own.carried | own.common).items() if name not in shared)
        watch = RandomUseMonitor(others)
        try:
            yield
        finally:
            changed.update(_get_global_states().items() - self.states.items())
        if watch.has_drawn():
            error = FunctionError(
                "an on_gpu function draws from a generator object, which Options(seed=) cannot "
                "make reproducible there. Use the functions of random or numpy.random, or draw "
                "the numbers outside the function and pass them"
            )
            raise reject_result(error)


def capture_call() -> SeededCall | None:
    """Return the current call, or None if the job has no seed."""
    own = _job_generators.get()
    return None if own.seed is None else SeededCall(own.seed, own.call, _get_global_states())


def _get_global_states() -> dict[str, bytes]:
    shared = generators.list_global_generators()
    return {name: generators.get_state(generator) for name, generator in shared.items()}


def set_global_states(states: dict[str, bytes]) -> None:
    """Set the states of the global generators, which are keyed by the names of their modules."""
    for name, state in states.items():
        importlib.import_module(name)
        generators.set_state(generators.list_global_generators()[name], state)


class SeededMap(msgspec.Struct, frozen=True):
    """Wraps a job's map function, and seeds the random generators before each call."""

    function: Callable[[Any, Any], Any]
    seeder: Seeder
    inputs: tuple[InputPlaces, ...]

    def __call__(self, key: Any, value: Any) -> Any:
        self.seeder.prepare(self.function, self.find_seed_path(key))
        return self.function(key, value)

    def find_seed_path(self, key: Any) -> str:
        """Return the seed path of the record that is being mapped."""
        number = running_task().input
        places = self.inputs[number]
        return f"{number} {seed_path_of_key(key) if places.by_key else places.of_record(*origin())}"


class SeededReduce(msgspec.Struct, frozen=True):
    """Wraps the reduce function of a job or step, and seeds the generators before each call."""

    function: Callable[[Any, Any], Any]
    seeder: Seeder

    def __call__(self, key: Any, values: Any) -> Any:
        self.prepare(key)
        # Consume a lazy result now, before the generators are reseeded for the next key.
        return read_iterator(self.function(key, values))

    def prepare(self, key: Any) -> None:
        """Seed the generators for a key."""
        self.seeder.prepare(self.function, seed_path_of_key(key))


def without_seeding(reduce: Any) -> Any:
    """Return the function that a :class:`SeededReduce` wraps, or any other function unchanged."""
    return reduce.function if isinstance(reduce, SeededReduce) else reduce


class SeededRead(msgspec.Struct, frozen=True, dict=True):
    """Wraps the ``read`` function of a ``Source``, and gives each part its own random numbers."""

    function: Callable[[Any], Any]
    seeder: Seeder
    seeds_each_part = True

    def __call__(self, name: str, part: Any) -> Any:
        _job_generators.get().start_call(
            self.seeder.seed, self.seeder.name_call(name), self._unseeded_generators
        )
        records = self.function(part)
        return _suspend_after_each(records) if isinstance(records, Iterator) else records

    @cached_property
    def _unseeded_generators(self) -> NamedGenerators:
        """The function's generators, except those with an explicit seed, such as one per part."""
        return {
            name: generator
            for name, generator in _find_named_generators("", self.function).items()
            if generator in PROCESS.new_generators or generators.needs_new_seed(generator)
        }


def _suspend_after_each(records: Iterator[Any]) -> Iterator[Any]:
    """Yield the records, and keep the steps that run in between from changing their numbers."""
    suspended = SuspendedCall()
    with closing(records) if isinstance(records, Generator) else nullcontext():
        for record in records:
            with suspended:
                yield record


class WatchedFunction:
    """Wraps a function that cannot be seeded, and warns if it draws random numbers.

    Seeds are derived from items, and this function's calls do not belong to any item.
    """

    def __init__(self, function: Callable[..., Any], role: str) -> None:
        self.function = function
        self.role = role
        self._calls = 0

    def __call__(self, *arguments: Any) -> Any:
        self._calls += 1
        if self._calls > CHECKED_CALLS and self._calls % CHECKED_CALLS:
            return self.function(*arguments)
        carried = _job_generators.get().find_function_generators(self.function)
        watch = RandomUseMonitor(
            [*generators.list_global_generators().values(), *carried.values()],
            f"{self.role} draws random numbers, and Options(seed=) cannot make them reproducible. "
            "Draw them in map or in reduce",
        )
        result = self.function(*arguments)
        watch()
        return result
