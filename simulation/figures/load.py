"""Measures the distribution of keys over nodes (SIGCOMM 2001, section 6.2, figures 8 and 9).

With plain hashing, the most loaded of n nodes gets about log n times the mean. The paper's solution
is virtual nodes, which give each node many positions on the ring. This library instead chooses from
d candidate names for each block, and picks the one with the least loaded owner
(``dht/ring/placement.py``).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence

from map_reduce.dht.ring.placement import BlockPlacement
from map_reduce.messages.identifiers import Member, identifier_of
from simulation.figures.static_ring import address_of, key_of
from simulation.figures.table import Table

COLUMNS = ("rule", "members", "keys", "p1", "p50", "p99", "max")


def load(
    members: int, keys: Sequence[int], virtual: Iterable[int], choices: Iterable[int], ring: int = 0
) -> Table:
    """Tabulate percentiles of the keys per node, relative to the mean, for each placement rule."""
    table = Table(COLUMNS)
    for number in keys:
        for positions in virtual:
            name = "hashing alone" if positions == 1 else f"{positions} virtual nodes"
            _add(table, name, members, number, by_virtual_nodes(members, number, positions, ring))
        for names in choices:
            name = f"least loaded of {names}"
            _add(table, name, members, number, by_choice(members, number, names, ring))
    return table


def by_virtual_nodes(members: int, keys: int, places: int, ring: int = 0) -> list[int]:
    """Return the number of keys that each node owns, with ``places`` virtual nodes per node."""
    named = [
        (identifier_of(f"{address_of(node, ring)}#{place}"), node)
        for node in range(members)
        for place in range(places)
    ]
    named.sort()
    circle = [identifier for identifier, _ in named]
    counts = [0] * members
    for key in range(keys):
        counts[named[bisect_left(circle, key_of(key)) % len(named)][1]] += 1
    return counts


def by_choice(members: int, keys: int, names: int, ring: int = 0) -> list[int]:
    """Return the number of keys that each node owns, with ``names`` candidate names per key."""
    placement = BlockPlacement(Member(address_of(node, ring), 1) for node in range(members))
    for key in range(keys):
        placement.choose([f"key {key}~{choice}" for choice in range(names)], 1)
    return [int(load) for load in placement.loads.values()]


def _add(table: Table, rule: str, members: int, keys: int, counts: list[int]) -> None:
    mean = keys / members
    ordered = sorted(counts)
    p1, p50, p99 = (ordered[int(share * (members - 1))] / mean for share in (0.01, 0.5, 0.99))
    table.add(rule, members, keys, p1, p50, p99, ordered[-1] / mean)
