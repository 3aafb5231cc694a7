"""Detects when several items of a run receive the same cached call result.

The cache looks up a result by its item's content. That is correct if the item has moved, but not if
equal items are meant as independent samples. A single task cannot distinguish these cases. So each
result has a random id, and an id that is used twice triggers a warning::

    an attempt ──Tally.answers──▶ the job's tally ──Tally.answers──▶ a run of several jobs

Each of these three levels has a :class:`UsedResultIds`. If there are too many ids, every level
keeps the smallest ids, so that all levels track the same sample of the results.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable

from map_reduce.messages.tally import AnswerIds
from map_reduce.util.user_warnings import Warnings

IDS_MAX = 100_000
"""Maximum number of result ids to track. This many ids fit into a quarter of a message."""

JOB_IDS_MAX = 4096
"""The maximum number of ids that are stored when a job ends."""


class UsedResultIds:
    """The ids of the call results that items have received so far."""

    def __init__(self) -> None:
        self._step = ""
        self._ids: set[int] = set()
        self._id_max: float = math.inf

    def add(self, step: str, ids: Iterable[int]) -> Warnings:
        """Record that a step's items received these results. Return a warning if an id repeats."""
        self._step = step
        is_shared = False
        for one in ids:
            is_shared = is_shared or one in self._ids
            if one <= self._id_max:
                self._ids.add(one)
            if len(self._ids) > IDS_MAX:
                self._ids = set(heapq.nsmallest(IDS_MAX // 2, self._ids))
                self._id_max = max(self._ids)
        return ((f"shared answers of {step}", _describe_sharing(step)),) if is_shared else ()

    def get_attempt_ids(self) -> AnswerIds | None:
        """Return the ids for an attempt's tally, or None if there are no ids."""
        return AnswerIds(self._step, tuple(self._ids)) if self._ids else None

    def get_job_ids(self) -> AnswerIds:
        """Return the ids for a job's final tally."""
        return AnswerIds(self._step, tuple(heapq.nsmallest(JOB_IDS_MAX, self._ids)))


def _describe_sharing(step: str) -> str:
    return (
        f"{step}: equal items received copies of the same result from the cache. If each needs its "
        "own result, as samples and votes do, number the items: [(prompt, n) for n in range(100)]. "
        "These are new items, so the function is called again for them. If equal items can share "
        "a result, pass dedupe=True to this step of the pipeline, or to server.map"
    )
