"""Defines the snapshot of a node that its monitoring server publishes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from map_reduce.scheduling.runner.work_totals import WorkTotals


class Vitals(NamedTuple):
    """A node's state at one moment. It contains no data of users, and no addresses or paths.

    Attributes:
        problems: the kinds of problems, as in ``map-reduce ping``.
        nodes_wanted: how many nodes there should be.
        blocks_short: blocks in this node's arc that lacked a copy at the last check.
        disk_free_bytes: of the disk with the least free space.
        certificates_end_at_s: since 1970; None if the node has no certificates.
        jobs: the number of jobs of which this node is the master, by phase.
    """

    problems: tuple[str, ...]
    nodes: int
    nodes_wanted: int
    slots: int
    slots_busy: int
    worker_memory_bytes: int
    blocks: int
    block_bytes: int
    blocks_short: int
    repair_bytes: int
    records: int
    disk_free_bytes: int
    certificates_end_at_s: float | None
    jobs: Mapping[str, int]
    done: WorkTotals
