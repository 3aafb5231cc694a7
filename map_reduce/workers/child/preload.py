"""Imports the packages of jobs in a fork server, so that its workers start with them.

Each job has processes of its own, and importing pandas or torch takes seconds of processor time in
each of them. So another fork server imports them, and the processes of such jobs are its forks
(``pool/spawner.py``). It imports only packages that the script has imported or that this library
needs for the job, and no module of the user. On a cluster, the scripts of these jobs must have
imported the same packages, and set the same environment variables, which packages can read on
import.

A fork copies one thread only, and others could hold a lock that is then never released. Numeric
libraries start threads when they are imported, but end them before each fork. If other threads are
left after one, the fork server is not used, and the next one leaves out the packages that have
started them.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any

from map_reduce.execution.shuffle.memory import choose_memory_probe
from map_reduce.system import processes
from map_reduce.util.environment import known_secrets

FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""Names of threads whose library prepares for forks, and starts them again if needed."""

_generators: list[Any] = []
"""Random generators that packages have made without a seed."""

_bit_generators: list[Any] = []
"""The same for NumPy."""

_thread_starters: dict[str, str] = {}
"""For each thread, the package during whose import it has appeared, or "" if it is older."""


def preload_modules(names: Sequence[str]) -> int:
    """Import these modules, as far as possible. Returns how many bytes of memory they take."""
    import random  # late: most fork servers import no packages

    measure = choose_memory_probe()
    before_bytes = measure()
    seed: Any = random.Random.seed

    def recording_seed(generator: Any, a: Any = None, *more: Any) -> None:
        if a is None:
            _generators.append(generator)
        seed(generator, a, *more)

    entropies: list[int] = []

    def recording_urandom(size: int) -> bytes:
        drawn = os.urandom(size)
        entropies.append(int.from_bytes(drawn, "big"))
        return drawn

    vars(random)["_urandom"] = recording_urandom  # NumPy gets its seeds there
    random.Random.seed = recording_seed  # type: ignore[method-assign, assignment]
    try:
        _note_threads("")
        for name in names:
            try:
                importlib.import_module(name)
            except (Exception, SystemExit):  # noqa: BLE001, S112  the job will get the same error
                continue
            finally:
                _note_threads(name.partition(".")[0])
    finally:
        random.Random.seed = seed  # type: ignore[method-assign]
        vars(random)["_urandom"] = os.urandom
    _note_bit_generators(entropies)
    return max(0, measure() - before_bytes)


def _note_bit_generators(entropies: list[int]) -> None:
    """Find the generators of NumPy that have one of these seeds."""
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        for value in gc.get_objects():
            if issubclass(type(value), numpy_random.BitGenerator):
                entropy = getattr(value._seed_seq, "entropy", None)
                if isinstance(entropy, int) and entropy in entropies:
                    _bit_generators.append(value)


def _note_threads(package: str) -> None:
    if processes.HAS_FORK_SERVER:  # elsewhere, only spare interpreters import packages ahead
        for thread in os.listdir("/proc/self/task"):
            _thread_starters.setdefault(thread, package)


def end_threads() -> None:
    """Fork once, so that numeric libraries end their threads."""
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)


def import_optional_parts() -> None:
    """Import the parts of this library that only some jobs use. A fork server's first workers
    import those that they need by themselves; all later workers share them."""
    import map_reduce.execution.loops.batch
    import map_reduce.execution.map.collectors.part
    import map_reduce.execution.map.column_groups
    import map_reduce.execution.map.sort_sample
    import map_reduce.execution.map.wrappers
    import map_reduce.execution.text_batches
    import map_reduce.pickling.pickler
    import map_reduce.pickling.restoring
    import map_reduce.pickling.results
    import map_reduce.readers.columns.text
    import map_reduce.readers.frames  # noqa: F401
    from map_reduce.pickling.cloudpickle_internals import load_cloudpickle

    load_cloudpickle()
    known_secrets()  # it keeps its answer, and the pattern that it has compiled


def import_pipeline_parts() -> None:
    """Do the same for the parts that run pipelines, and that write their tables."""
    import map_reduce.execution.pipeline.program
    import map_reduce.writers.item_columns

    if "pyarrow.parquet" in sys.modules:
        import map_reduce.execution.pipeline.frames
        import map_reduce.execution.pipeline.staging
        import map_reduce.readers.tables.arrow_values
        import map_reduce.readers.tables.rows
        import map_reduce.writers.items
        import map_reduce.writers.parquet  # noqa: F401


def is_fork_safe() -> bool:
    """Whether this process can fork safely: no thread is left that a fork would miss."""
    return not _list_unsafe_threads()


def find_threaded_packages() -> set[str]:
    """Return the packages whose import has started a thread that a fork would miss."""
    return {_thread_starters[one] for one in _list_unsafe_threads() if one in _thread_starters}


def _list_unsafe_threads() -> list[str]:
    others = {*os.listdir("/proc/self/task")} - {str(os.getpid())}
    return [thread for thread in others if _thread_name(thread) not in FORK_SAFE_THREADS]


def _thread_name(thread: str) -> str:
    try:
        with open(f"/proc/self/task/{thread}/comm") as file:
            return file.read().strip()
    except FileNotFoundError:  # it has just ended
        return ""


def reseed_generators() -> None:
    """In a fork: give the packages' random generators new seeds, as after an import."""
    for generator in _generators:
        generator.seed()
    for generator in _bit_generators:
        generator.state = type(generator)().state
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()
