"""Gives a record the same random numbers in each attempt that searches for a crashing item.

Such attempts identify an item by its position among the record's items
(``tracking/step_tracer.py``). If a step shuffled them anew, a good item would be skipped.
"""

from __future__ import annotations

from map_reduce.pickling import generators
from map_reduce.pickling.process_state import PROCESS
from map_reduce.plan.places import digest_string


def seed_record(task: str, position: int) -> None:
    """Seed the generators that have no explicit seed, for a record or key of a unique task."""
    named = generators.list_global_generators()
    named |= {f"#{number}": one for number, one in enumerate(PROCESS.new_generators)}
    for name, generator in named.items():
        seed = int.from_bytes(digest_string(f"{task} {position} {name}"), "big")
        generators.set_seed(generator, seed)
