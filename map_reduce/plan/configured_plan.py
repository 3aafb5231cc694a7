"""Combines a plan with the settings for one run. Unlike the plan, they are not in cache keys."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from map_reduce.messages.work import Joining
from map_reduce.plan.plan import Deferral, PipelinePlan


class ConfiguredPlan:
    """A plan, and the script's decisions about how the workers run it."""

    is_for_table = False
    """Whether the final items are collected into a table."""

    shared_stages = 0
    """Number of stages, counted from the end, whose tasks share their records with idle slots.

    In these stages, records may be shared even if they are fast to process.
    """

    joining: Joining = ""
    """Which parts of the result the script merges.

    That lets the last stage share its records too, or all stages if all parts are merged.
    """

    reads_varying_chunks = False
    """Whether an input has ``RingInput.has_varying_chunks``.

    Files then need fixed chunks to be repeatable, even if this job's own tasks are not shared.
    """

    saves_early = False
    """Whether reduce tasks may write the files of the last stage (``early_save.py``)."""

    keeps_encoding = True
    """Whether the encoding of stored items can appear in cache keys or bad record reports."""

    watches_state = False
    """Whether a worker stops sharing its records if it observes that the steps keep state."""

    deferrals: Mapping[int, Deferral] = MappingProxyType({})
    """The stages that can defer their last steps."""

    has_spare_stage = False
    """As in ``StagePlan``."""

    shares_small_aggregates = False
    """Whether a stage before ``shared_stages`` is shared if it ends with a small aggregation."""

    compact_sides: tuple[int, ...] = ()
    """The stages whose rows can stay serialized if they are broadcast (``join_tasks.py``)."""

    groups_parts = False
    """As in ``StagePlan``. The tasks of spools then measure their rows too."""

    def __init__(self, pipeline: PipelinePlan) -> None:
        self.plan = pipeline
