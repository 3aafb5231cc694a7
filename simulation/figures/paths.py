"""Compares the path lengths of lookups with ½ · log2 N (SIGCOMM 2001, 6.3, figure 10).

In the paper, a member knows its fingers and one successor, which is a successor list of length one.
This library uses long lists so that the ring survives failures. They also shorten paths: a list of
length L saves the last log2(L) / 2 hops.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import log2

from map_reduce.testing.virtual_cluster.world import RandomStream
from simulation.figures.static_ring import StaticRing, key_of
from simulation.figures.table import Table

SAMPLED_MEMBERS = 4096
"""Total number of members to sample. Small rings vary a lot, so several of them are measured."""

COLUMNS = ("members", "list", "lookups", "mean", "half log2", "p1", "p50", "p99", "max", "wrong")


def paths(sizes: Iterable[int], lists: Iterable[int], lookups: int, seed: int) -> Table:
    """Tabulate path length statistics for each ring size and successor list length."""
    table = Table(COLUMNS)
    for successors_max in lists:
        for members in sizes:
            lengths, wrong = path_lengths(members, successors_max, lookups, seed)
            row = [quantile(lengths, share) for share in (0.01, 0.5, 0.99, 1.0)]
            table.add(
                members,
                successors_max,
                lengths.total(),
                mean(lengths),
                log2(members) / 2,
                *row,
                wrong,
            )
    return table


def distribution(members: int, lists: Iterable[int], lookups: int, seed: int) -> Table:
    """Tabulate the fraction of lookups that have each path length."""
    table = Table(("members", "list", "length", "share"))
    for successors_max in lists:
        lengths, _ = path_lengths(members, successors_max, lookups, seed)
        for length in range(max(lengths) + 1):
            table.add(members, successors_max, length, lengths[length] / lengths.total())
    return table


def path_lengths(
    members: int, successors_max: int, lookups: int, seed: int
) -> tuple[Counter[int], int]:
    """Return a histogram of path lengths, and the number of lookups that found the wrong owner."""
    draws = RandomStream(seed, f"paths {members}")
    lengths: Counter[int] = Counter()
    wrong = 0
    rings = max(1, SAMPLED_MEMBERS // members)
    for number in range(rings):
        ring = StaticRing(members, successors_max, ring=number)
        for key in range(max(1, lookups // rings)):
            start = draws.one_of(ring.circle.members)
            cost, right = ring.look_up(start, key_of(key * rings + number))
            lengths[cost.path] += 1
            wrong += not right
    return lengths, wrong


def mean(lengths: Counter[int]) -> float:
    return sum(length * times for length, times in lengths.items()) / lengths.total()


def quantile(lengths: Counter[int], share: float) -> int:
    """Return the smallest path length that covers the fraction ``share`` of all lookups."""
    seen = 0
    for length in sorted(lengths):
        seen += lengths[length]
        if seen >= share * lengths.total():
            return length
    return max(lengths)
