"""Defines the snapshot of a node that its monitoring server publishes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from map_reduce.scheduling.runner.work_totals import WorkTotals


class Vitals(NamedTuple):
    """A snapshot of a node's state. It contains no user data, addresses or paths.

    Attributes:
        problems: the categories of the current problems, as shown by ``map-reduce ping``.
        nodes_wanted: the expected number of nodes.
        blocks_short: the number of under-replicated blocks in this node's arc at the last check.
        disk_free_bytes: the free space on the node's fullest disk.
        certificates_end_at_s: when the certificates expire, as Unix time, or None without any.
        jobs: the number of jobs that this node is the master of, by phase.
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
