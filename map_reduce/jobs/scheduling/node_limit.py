"""Decides how many nodes run the map tasks of a stage at a time.

Every node that takes part in a job starts a worker process, loads the job's functions, and serves
its outputs to each reduce task. On a large ring, that costs far more than mapping a small input.
So a stage with many small records begins on a few nodes, and gets more as its tasks turn out to
need them. This is part of rule 2 of ``scheduler.py``.

Records that may be slow do not wait for this. A split with few records, or with an unknown number,
gets a node from the start. The limit ends when an attempt reports heavy records, when a task has to
be given out again, or when other jobs have the slots of a node.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from map_reduce.jobs.scheduling.placement import NodeTable
from map_reduce.jobs.scheduling.tasks import Attempt, NodeState
from map_reduce.messages import Counts, Split, count_split_records, get_split_bytes
from map_reduce.messages.work import MANY_RECORDS

NODES_MIN = 5
"""A job can always use this many nodes."""

BYTES_PER_NODE = 1 << 20
"""A stage begins with a node for this much input."""

WAIT_S_MAX = 1.0
"""Further nodes are used if tasks would wait longer than this for a slot."""

LOADING_S_MAX = 3.0
"""An attempt that has not reported a record yet gets this long, since its worker loads the job."""

WEIGHT = 0.25
"""The weight of the latest task in the expected time of a task."""


class NodeLimit:
    """The limit for one stage with these splits."""

    def __init__(self, splits: Sequence[Split]) -> None:
        uncertain = sum((count_split_records(split) or 0) < MANY_RECORDS for split in splits)
        size_bytes = sum(map(get_split_bytes, splits))
        self._nodes_min: float = max(NODES_MIN, uncertain, size_bytes // BYTES_PER_NODE)
        self._task_s = 0.0
        if uncertain == len(splits):
            self.lift()

    @property
    def is_lifted(self) -> bool:
        return self._nodes_min == math.inf

    def lift(self) -> None:
        """Let the stage use all nodes from now on."""
        self._nodes_min = math.inf

    def note_task(self, node: NodeState, counts: Counts) -> None:
        """Note how long a map task has taken in its worker, before the node has its output."""
        # A worker's first task also loads the job, which later tasks do not have to do.
        is_first = len(node.outputs) < node.slots
        seconds = counts.in_user_code_s if is_first else counts.wall_s
        self._task_s += WEIGHT * (seconds - self._task_s)

    def count_openings(
        self, nodes: NodeTable, attempts: Iterable[Attempt], waiting: int, now_s: float
    ) -> float:
        """Return how many idle nodes can be given tasks now, if ``waiting`` tasks have no node."""
        if self._nodes_min >= len(nodes) or not (waiting and nodes.slots_total):
            return math.inf
        busy, overdue = set(), set()
        for attempt in attempts:
            busy.add(attempt.node)
            allowed_s = WAIT_S_MAX if attempt.counts.records_in else LOADING_S_MAX
            if not attempt.waits and now_s - attempt.since_s >= allowed_s:
                overdue.add(attempt.node)
        slots = waiting * self._task_s / WAIT_S_MAX
        for_work = math.ceil(slots * len(nodes) / nodes.slots_total)
        # While no task ends, the nodes double each time that the newest ones become overdue.
        wanted = max(self._nodes_min, for_work, 2 * len(overdue))
        if wanted >= len(nodes):
            self.lift()
            return math.inf
        return wanted - len(busy)
