"""Decides which random generators of a function give all workers the same numbers.

Such a generator is state for ``order_check.py``. A worker can also choose a seed of its own, from a
clock or from another generator. If there is a sign of that, a seed counts as fixed only if the
program contained it before the function's first call, or if another worker of the node has it too.
"""

from __future__ import annotations

import os
import zlib
from typing import Any

from map_reduce.execution.tracking.state_watch import Snapshot
from map_reduce.pickling import PROCESS, generators
from map_reduce.util.running_task import DOWNLOADS

_SEED_SOURCES = frozenset(
    ("time", "time_ns", "now", "getrandbits", "randbelow", "randbits", "randint", "randrange")
)
"""The names from which a worker can get a seed of its own."""


class FixedSeeds:
    """The verdicts for one function in this worker.

    Args:
        first: the snapshot from before the function's first call.
    """

    def __init__(self, first: Snapshot) -> None:
        self._first = first
        self._verdicts: dict[int, bool] = {}
        # The global generators and their states, during the first call.
        self._before: list[tuple[Any, bytes]] = []
        # The global generators that the first call has changed.
        self._used: list[Any] = []

    def start_first_call(self) -> None:
        shared = generators.list_global_generators().values()
        self._before = [(one, generators.get_state(one)) for one in shared]

    def end_call(self) -> None:
        if self._before:
            self._used = [one for one, old in self._before if generators.get_state(one) != old]
            self._before = []

    def is_state(self, key: int, latest: Snapshot) -> bool:
        """Return whether all workers draw the same numbers from the generator with this id."""
        if key not in self._verdicts:
            generator = latest.generators[key][0]
            self._verdicts[key] = (
                key not in map(id, PROCESS.new_generators)
                and key not in map(id, generators.list_global_generators().values())
                and generators.is_seeded(generator)
                and (key in self._first.generators or self._is_fixed(generator, latest))
            )
        return self._verdicts[key]

    def list_seeded(self, latest: Snapshot) -> set[int]:
        """Return the ids of the generators from which all workers draw the same numbers."""
        seeded = {key for key in latest.generators if self.is_state(key, latest)}
        if "seed" in latest.names:
            shared = filter(generators.has_fixed_seed, generators.list_global_generators().values())
            seeded.update(id(one) for one in shared if self._is_fixed(one, latest))
        return seeded

    def _is_fixed(self, generator: Any, latest: Snapshot) -> bool:
        """Return whether the explicit seed that this worker has set is the same in all workers."""
        has_source = not _SEED_SOURCES.isdisjoint(latest.names)
        if has_source or not all(map(generators.has_fixed_seed, self._used)):
            # With ``advance``, each worker can choose its own part of one seed's numbers.
            if "advance" in latest.names:
                return False
            is_constant = generators.has_seed_among(generator, self._first.constants)
            return is_constant or _is_shared(generators.identify_seed(generator))
        return True


def _is_shared(seed: str) -> bool:
    """Record this worker's seed, and return whether another worker of the job has recorded it."""
    if not seed or (folder := DOWNLOADS.get()) is None:
        return False
    name = f"seed-{zlib.crc32(seed.encode())}"
    try:
        folder.mkdir(exist_ok=True)
        (folder / f"{name}-{os.getpid()}").touch()
        return len([*folder.glob(f"{name}-*")]) > 1
    except OSError:
        return False
