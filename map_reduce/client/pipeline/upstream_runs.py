"""Runs the upstream parts of a pipeline as separate jobs, whose items the main job then reads.

These parts are the steps before a ``persist``, and the steps before a ``limit`` that needs only the
beginning of its input. For such a limit, a single job would have to split the whole input, so
``take`` fetches the items instead. The planner handles all other limits.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import AnyInput, ItemInput, RingInput
from map_reduce.client.jobs.job_control import EarlierJob
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.planning.planner import BEST_ITEMS_MAX, STREAMING
from map_reduce.client.pipeline.runner import release_in_background
from map_reduce.client.pipeline.sources import ITEM_BYTES
from map_reduce.errors import ConfigError
from map_reduce.job import Options
from map_reduce.messages import get_split_bytes
from map_reduce.util.schema import UNKNOWN, Schema


class StepItems:
    """The items of a step that has already run. The runner reads them like a ``PipelineSource``."""

    is_unordered = False
    is_table = False
    unread: tuple[str, ...] = ()

    def __init__(self, step: steps.Step, items: list[Any] | PipelineHandle[Any]) -> None:
        self.name = f"the items of {step.name}"
        self.stored = None if isinstance(items, list) else items
        self._items = items

    @property
    def seed_path_basis(self) -> steps.SeedPathBasis:
        return "position" if self.stored is None else self.stored._seed_path_basis

    def size_bytes(self) -> float:
        if isinstance(self._items, list):
            return ITEM_BYTES * len(self._items)
        stored = self._items.as_source()
        assert isinstance(stored, RingInput)
        return sum(map(get_split_bytes, stored.splits))

    def schema(self, *, with_types: bool) -> Schema:
        return UNKNOWN

    def describe(self, *_: object) -> AnyInput:
        if isinstance(self._items, list):
            return ItemInput(self._items, keyed=False, length=len(self._items), has_origins=False)
        return self._items.as_source()

    describe_beginning = describe


class PersistedJob:
    """Holds the job that stores a ``persist`` step's items, and releases it when garbage-collected.

    Attributes:
        of_rows: a variant of the ``persist`` step that stores rows instead of lines. It is created
            when a later step refers to a column by name.
    """

    def __init__(self) -> None:
        self.of_rows: steps.PersistStep | None = None
        self._lock = threading.Lock()
        # The list holds at most one handle.
        self._handles: list[PipelineHandle[Any]] = []
        weakref.finalize(self, release_in_background, self._handles).atexit = False

    @property
    def handle(self) -> PipelineHandle[Any] | None:
        """The job's handle if the job has succeeded and has not been released, or None."""
        return next(iter(self._handles), None)

    def run_once(
        self, start: Callable[[], PipelineHandle[Any]], finished: list[EarlierJob]
    ) -> PipelineHandle[Any]:
        """Return the job's handle, running the job first if necessary.

        A job that had to run is appended to ``finished``. Concurrent callers block until it is
        done.
        """
        with self._lock:
            if not self._handles:
                handle = start()
                try:
                    handle.wait()
                    handle._settle_seed_path_basis()
                    finished.append(handle._as_earlier_job())
                except BaseException:
                    handle.release()
                    raise
                self._handles.append(handle)
            return self._handles[0]

    def release(self) -> None:
        if self.of_rows is not None:
            self.of_rows.persisted.release()
        with self._lock:
            if self._handles:
                self._handles.pop().release()


def substitute_upstream_results(
    ordered: list[steps.Step],
    get_items: Callable[[Any], list[Any] | PipelineHandle[Any] | None],
    options: Options,
    *,
    runs: bool,
) -> steps.Step:
    """Run the upstream jobs of a pipeline, and replace their steps with the resulting items.

    Returns the last step of the rewritten pipeline.

    Args:
        ordered: the pipeline's steps, in topological order.
        get_items: returns the items of a ``persist`` or a ``limit``. If it returns None, the step
            remains part of the job, which is how ``explain`` shows it.
        runs: whether the pipeline will run, rather than only be described.

    Raises:
        ConfigError: a sample would choose other items than in an earlier action.
    """
    last = ordered[-1]
    consumers = _count_consumers(ordered)
    needed = {last}
    found = {}
    for step in reversed(ordered):
        if step not in needed:
            continue
        if needs_upstream_job(step, consumers) and (items := get_items(step)) is not None:
            found[step] = StepItems(step, items)
        else:
            needed.update(step.inputs)
    remaining = [step for step in ordered if step in needed and step not in found]
    pinned = _find_steps_with_pinned_seed_paths(remaining, options)
    limits = _find_limits_that_replace_jobs(remaining)
    # For ``explain``, a limit stays in the job even without another branch.
    kept = {limit for limit in limits & pinned if not needs_upstream_job(limit, consumers)}
    replacing = limits - kept
    if runs and options.seed is not None:
        _check_samples(remaining, kept, options.seed)
    new: dict[steps.Step, steps.Step] = {}
    replaced = 0
    for step in ordered:
        if step in found:
            new[step] = _make_read_step(step, found[step], replaced + 1, is_pinned=step in pinned)
            replaced = 0
        elif step not in needed:
            replaced += not (isinstance(step, steps.ReadStep) or step.is_part)
        elif isinstance(step, steps.PersistStep):
            new[step] = steps.RebalanceStep(step.name, step.place, (new[step.inputs[0]],))
        elif step in replacing:
            new[step] = replace(step, inputs=(new[step.inputs[0]],), replaces_job=True)
        else:
            new[step] = replace(step, inputs=tuple(new[earlier] for earlier in step.inputs))
    return new[last]


def _make_read_step(
    step: steps.Step, source: StepItems, replaces: int, *, is_pinned: bool
) -> steps.ReadStep:
    """Return the step that reads the items of ``step``, which has run as a separate job."""
    read = steps.ReadStep(step.name, step.place, (), (source,), replaces)
    if is_pinned or source.seed_path_basis == "position":
        return read
    # Keys and contents are the same in both jobs, so a sample with the same seed would otherwise
    # keep all items that an earlier sample has kept.
    samples = sum(map(steps.is_sample, steps.topological_order(step)))
    return replace(read, seed_path_basis=source.seed_path_basis, samples=samples)


def _find_steps_with_pinned_seed_paths(
    ordered: list[steps.Step], options: Options
) -> set[steps.Step]:
    """Return the steps before cached calls whose keys contain seed paths.

    These steps keep the seed paths of earlier releases, so that no cached call is repeated.
    """
    if options.seed is None or not options.cache:
        return set()
    return steps.find_upstream(ordered, steps.is_call_without_version)


def _find_limits_that_replace_jobs(ordered: list[steps.Step]) -> set[steps.Step]:
    """Return the limits among a job's steps that would be separate jobs without other branches."""
    return {
        step
        for step in ordered
        if isinstance(step, steps.LimitStep)
        and needs_upstream_job(step, _count_consumers(steps.topological_order(step)))
    }


def _check_samples(ordered: list[steps.Step], kept: set[steps.Step], seed: int) -> None:
    """Raise ConfigError if a sample would choose other items than in its first run.

    Args:
        kept: the limits that keep their items' seed paths, for the sake of later cached calls.
    """
    for step in ordered:
        if isinstance(step, steps.SampleStep):
            count = len(kept.intersection(steps.topological_order(step)))
            if step.pinned_limits.setdefault(seed, count) != count:
                raise ConfigError(
                    f"{step.name} at {step.place} would choose other items than in an earlier "
                    "action, because only one of the actions has cached calls after a limit whose "
                    "input another branch uses. Add persist() after the limit"
                )


def _count_consumers(ordered: list[steps.Step]) -> Counter[steps.Step]:
    return Counter(earlier for step in ordered for earlier in step.inputs)


def needs_upstream_job(step: steps.Step, consumers: Counter[steps.Step]) -> bool:
    """Return whether the steps before ``step`` run as a separate job."""
    if not isinstance(step, steps.LimitStep):
        return isinstance(step, steps.PersistStep)
    if not step.count:
        return True
    unseen = [*step.inputs]
    while unseen:
        earlier = unseen.pop()
        if isinstance(earlier, steps.ReadStep | steps.PersistStep):
            continue
        if consumers[earlier] > 1 or not isinstance(earlier, (*STREAMING, steps.LimitStep)):
            return False
        unseen += earlier.inputs
    return step.count <= BEST_ITEMS_MAX
