"""Determines whether a running job has unfinished work that a new run can reuse.

A job's specification lists the cache keys that each stage writes. The work under such a key is
*shared* if the new run will read that key. Call results have one key for all items of a function,
so an unchanged step with call limits is shared even if an edit might have changed its items.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from map_reduce.client.reporting.formatting import printable
from map_reduce.messages import CachedInput, CachePlan, CallLimits, JobSpec, Progress, Stage

ListKeys = Callable[[CachePlan], Mapping[str, bool]]
"""Returns the keys of the map outputs and stages that a run reads after a job with this plan.

A key's value is true if the work calls a user function.
"""


class SharedWork(NamedTuple):
    """A part of an earlier job whose output a new run can reuse.

    Attributes:
        stage: the stage's number in the earlier job, or 0 if that job has no stages.
        ends_with_map: whether the output is complete when the stage starts to reduce.
        has_user_code: whether the work calls a user function, and so might cost money.
        old_limits: describes the job's call limits, if the new run has different limits.
    """

    stage: int
    ends_with_map: bool
    has_user_code: bool = True
    old_limits: str = ""

    def is_worth_awaiting(self, progress: Progress) -> bool:
        """Return whether a new run should wait for this work, given the earlier job's progress."""
        if not progress.stages:
            return progress.phase != "reduce"
        current = find_current_stage(progress)
        if self.stage == current:
            return not (self.ends_with_map and progress.phase == "reduce")
        # Work without user code does not justify waiting for the stages before it.
        return self.stage > current and self.has_user_code


def find_current_stage(progress: Progress) -> int:
    """Return the number of the first stage whose output might not be in the cache yet.

    This is the last stage that has started, because a master reports a stage as done before it
    stores the output.
    """
    started = (n for n, stage in enumerate(progress.stages, 1) if stage.phase != "waiting")
    return max(started, default=1)


def list_map_keys(cached: CachedInput, combiners: Iterable[str]) -> list[str]:
    """Return a key for each combination of an input's map outputs with these combiner tags."""
    keys = [cached.salt] if cached.salt else [split.key for split in filter(None, cached.splits)]
    return [f"{key}/{combiner}" for combiner in combiners for key in keys]


def find_shared_work(
    earlier: JobSpec, own_stages: Sequence[Stage], list_keys: ListKeys | None
) -> Iterator[SharedWork]:
    """Yield the parts of an earlier job that a new run can reuse. Raises ClusterError."""
    cache = earlier.cache or CachePlan(())
    wanted = list_keys(cache) if list_keys else {}
    for cached in cache.inputs:
        for key in wanted.keys() & list_map_keys(cached, [cached.combiner]):
            yield SharedWork(cached.stage, ends_with_map=True, has_user_code=wanted[key])
    for output in cache.stages:
        if output.stored is None and output.key in wanted:
            yield SharedWork(output.number, ends_with_map=False, has_user_code=wanted[output.key])

    reused = {output.number for output in cache.stages if output.stored is not None}
    own_calls = [stage.calls for stage in own_stages if stage.calls]
    for number, stage in enumerate(earlier.plan.stages if earlier.plan else (), 1):
        if (calls := stage.calls) is None or number in reused:
            continue
        own = {_format_limits(one) for one in own_calls if one.cache_key == calls.cache_key}
        if own:
            limits = _format_limits(calls)
            old_limits = "" if limits in own else f"{printable(calls.step)} has {limits}"
            yield SharedWork(number, ends_with_map=False, old_limits=old_limits)


def _format_limits(limits: CallLimits) -> str:
    rate = f'"{limits.rate_per_s:g}/s"' if limits.rate_per_s else None
    return f"concurrency={limits.concurrency or None}, rate={rate}"
