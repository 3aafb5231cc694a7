"""Measures hops and memory with a membership view (Gupta, Liskov and Rodrigues, NSDI 2004).

In a ring of up to ``members_max`` members, each member knows all others, so a lookup goes directly
to the owner. Memory is measured for one member, as the size of all objects that it would need in a
process of its own.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

from map_reduce.dht.ring.member import RingMember
from map_reduce.testing.virtual_cluster.world import RandomStream
from simulation.figures.static_ring import StaticRing, key_of
from simulation.figures.table import Table

CODE = (type, ModuleType, FunctionType, MethodType, BuiltinFunctionType)
"""Types of code objects. All members share them, so they do not count as a member's memory."""


def views(sizes: Iterable[int], view_max: int, lookups: int, seed: int) -> Table:
    """Tabulate the mean path length, the fraction of one-hop lookups, and KB per member."""
    table = Table(("members", "view", "lookups", "path", "at once", "wrong", "KB", "fingers"))
    for members in sizes:
        ring = StaticRing(members, 16, view_max=view_max)
        draws = RandomStream(seed, f"views {members}")
        path = 0
        one_hop = 0
        wrong = 0
        for key in range(lookups):
            cost, right = ring.look_up(draws.one_of(ring.circle.members), key_of(key))
            path += cost.path
            one_hop += cost.path == 0
            wrong += not right
        sample = next(iter(ring.rings.values()))
        table.add(
            *(members, view_max, lookups, path / lookups, one_hop / lookups, wrong),
            *(deep_size_bytes(sample) / 1000, len(sample.fingers.members())),
        )
    return table


def deep_size_bytes(ring: RingMember) -> int:
    """Return the total size of all objects that are reachable from the member, except code."""
    seen: dict[int, object] = {}
    pending: list[object] = [ring]
    while pending:
        obj = pending.pop()
        if id(obj) not in seen and not isinstance(obj, CODE):
            seen[id(obj)] = obj
            pending += gc.get_referents(obj)
    return sum(sys.getsizeof(obj) for obj in seen.values())
