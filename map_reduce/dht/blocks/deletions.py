"""Tracks deleted jobs, so that repair does not restore their blocks.

A master notifies each node only once that a job has finished. A node that was paused or cut off at
that time still holds copies, and would distribute them as missing blocks. Each node therefore
remembers deletions, and reports them to any node that offers it a deleted block.

Deletions are remembered for a day (``DELETION_KEPT_S``), and survive restarts if the node has a
data folder. A node can still restore a finished job's blocks if it was away for longer, or if its
neighbours lost their state in a restart. This wastes space but harms no job, because job ids are
never reused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from map_reduce.messages import BlockRef, EndedJob, Rejected, names
from map_reduce.messages.identifiers import (
    Member,
)

DELETION_KEPT_S = 24 * 3600.0

DELETED_JOBS_MAX = 100_000
"""Maximum number of recently deleted jobs to remember. This many entries take about 20 MB."""


class DeletedJobs:
    """The set of deleted jobs that a node knows about.

    Args:
        now_s: returns the monotonic time in seconds.
        jobs_max: maximum number of jobs to remember.
    """

    def __init__(self, now_s: Callable[[], float], jobs_max: int = DELETED_JOBS_MAX) -> None:
        self._now_s = now_s
        self._jobs_max = jobs_max
        # Maps a job id to the time of its deletion and whether all its blocks were deleted. Jobs
        # stay in the order in which they were first recorded.
        self._jobs: dict[str, tuple[float, bool]] = {}

    def record(self, ended: EndedJob, age_s: float = 0.0) -> bool:
        """Record a job deletion from ``age_s`` seconds ago, and return whether it is new."""
        _, all_blocks = self._jobs.get(ended.job_id, (0.0, None))
        self._jobs[ended.job_id] = (self._now_s() - age_s, ended.blocks or bool(all_blocks))
        self._evict_old_deletions()
        return all_blocks is None or (ended.blocks and not all_blocks)

    def of(self, name: str) -> EndedJob | None:
        """Return the job deletion that covers the named block, or None."""
        noted_s, all_blocks = self._jobs.get(names.get_job_id(name), (0.0, None))
        if all_blocks is None or self._now_s() - noted_s > DELETION_KEPT_S:
            return None
        if not (all_blocks or names.is_temporary(name)):
            return None
        return EndedJob(names.get_job_id(name), all_blocks)

    def is_over(self, job_id: str) -> bool:
        """Return whether this node knows that the job has finished."""
        return self.of(names.functions(job_id)) is not None

    def is_forgotten(self, job_id: str) -> bool:
        """Return whether this node knows that no client needs the job any more."""
        return self.of(names.specification(job_id)) is not None

    def refusal(self, ref: BlockRef, stored: BlockRef | None, me: Member) -> Rejected | None:
        """Return the reason why this node must reject a block, or None.

        ``stored`` is the block that the node already has under the same name, if any.
        """
        if self.of(ref.name) is not None:
            return Rejected(f"the job of block {ref.name} has ended, and its blocks were deleted")
        if stored not in (None, ref):
            return Rejected(f"{me} has different data under the name {ref.name}")
        return None

    def find_deletions(self, refs: Iterable[BlockRef]) -> tuple[EndedJob, ...]:
        """Return the distinct job deletions that cover any of the given blocks."""
        deletions = (self.of(ref.name) for ref in refs)
        return tuple(dict.fromkeys(ended for ended in deletions if ended is not None))

    def _evict_old_deletions(self) -> None:
        while self._jobs:
            job_id, (noted_s, _) = next(iter(self._jobs.items()))
            if len(self._jobs) <= self._jobs_max and self._now_s() - noted_s <= DELETION_KEPT_S:
                return
            del self._jobs[job_id]
