"""Remembers deleted jobs, so that repair does not bring their blocks back.

A master notifies every node once that a job has ended. A node that was paused or cut off then still
holds copies, and would give them to others as missing blocks. So each node remembers the deletions,
and reports them to every node that offers it such a block.

Nodes remember this for a day (``DELETION_KEPT_S``), and over restarts if they have a data
folder. A node that was away for longer can bring back the blocks of an ended job, and so can one
whose neighbours lost their memory in a restart. That takes space but harms no job, because ids are
never used again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from map_reduce.messages import BlockRef, EndedJob, No, names
from map_reduce.messages.identifiers import (
    Member,
)

DELETION_KEPT_S = 24 * 3600.0

DELETED_JOBS_MAX = 100_000
"""Jobs remembered, the latest ones: about 20 MB."""


class DeletedJobs:
    """The deletions of jobs that one node knows of.

    Args:
        now_s: monotonic seconds.
        jobs_max: how many jobs are remembered.
    """

    def __init__(self, now_s: Callable[[], float], jobs_max: int = DELETED_JOBS_MAX) -> None:
        self._now_s = now_s
        self._jobs_max = jobs_max
        self._jobs: dict[str, tuple[float, bool]] = {}  # in order of their first note

    def note(self, ended: EndedJob, age_s: float = 0.0) -> bool:
        """Remember a deletion that was reported ``age_s`` seconds ago; return whether it is new."""
        _, all_blocks = self._jobs.get(ended.job_id, (0.0, None))
        self._jobs[ended.job_id] = (self._now_s() - age_s, ended.blocks or bool(all_blocks))
        self._forget_old()
        return all_blocks is None or (ended.blocks and not all_blocks)

    def of(self, name: str) -> EndedJob | None:
        """The deletion that covers a block of this name, if any."""
        noted_s, all_blocks = self._jobs.get(names.job_of(name), (0.0, None))
        if all_blocks is None or self._now_s() - noted_s > DELETION_KEPT_S:
            return None
        if not (all_blocks or names.is_temporary(name)):
            return None
        return EndedJob(names.job_of(name), all_blocks)

    def is_over(self, job_id: str) -> bool:
        """Whether this node knows that the job has ended."""
        return self.of(names.functions(job_id)) is not None

    def is_forgotten(self, job_id: str) -> bool:
        """Whether this node knows that no client needs the job any more."""
        return self.of(names.specification(job_id)) is not None

    def refusal(self, ref: BlockRef, stored: BlockRef | None, me: Member) -> No | None:
        """The reason why ``me`` must not store a block, or None. ``stored``: the block that it has
        under this name."""
        if self.of(ref.name) is not None:
            return No(f"the job of block {ref.name} has ended, and its blocks were deleted")
        if stored not in (None, ref):
            return No(f"{me} has different data under the name {ref.name}")
        return None

    def among(self, refs: Iterable[BlockRef]) -> tuple[EndedJob, ...]:
        """The deletions that cover any of the blocks, each once."""
        deletions = (self.of(ref.name) for ref in refs)
        return tuple(dict.fromkeys(ended for ended in deletions if ended is not None))

    def _forget_old(self) -> None:
        while self._jobs:
            job_id, (noted_s, _) = next(iter(self._jobs.items()))
            if len(self._jobs) <= self._jobs_max and self._now_s() - noted_s <= DELETION_KEPT_S:
                return
            del self._jobs[job_id]
