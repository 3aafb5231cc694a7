"""Completes the stages of a job on behalf of its master.

::

    the scheduler finishes ─▶ decide ─▶ the master writes the outcome ─▶ store in the cache
                           ─▶ the next stage starts ─▶ delete obsolete data
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from msgspec.structs import replace

from map_reduce.dht.transport.effects import AskAll, Sleep
from map_reduce.messages import Busy, JobSpec
from map_reduce.messages.orders import StoreItemResults
from map_reduce.scheduling.effects import Steps
from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.stages import StageSequence
from map_reduce.scheduling.jobs.stored_state import JobEnd, StageEnd
from map_reduce.scheduling.master.context import EndedStage, MasterContext

log = logging.getLogger(__name__)

RESPONSE_S_MAX = 1.0
STORING_S_MAX = 5.0
"""How long the end of a job waits for a node to respond, and to store its results by item."""

POLL_S = 0.01


class StageFinisher:
    """Determines the outcome of each of a job's stages, caches the stage, and cleans up after it.

    Args:
        is_wanted: returns whether the job is still waiting for a stage to be stored in the cache.

    Attributes:
        stage_end, job_end: the outcome of the current stage. Once it is decided, one of the two is
            set, although it may not have been written yet.
    """

    def __init__(
        self,
        context: MasterContext,
        spec: JobSpec,
        stages: StageSequence,
        is_wanted: Callable[[], bool],
    ) -> None:
        self._context = context
        self._spec = spec
        self._stages = stages
        self._is_wanted = is_wanted
        self.stage_end: StageEnd | None = None
        self.job_end: JobEnd | None = None

    def decide(self, batch: Commit, ledger: Ledger) -> Commit:
        """Return the batch to write.

        If the batch has an outcome, convert that outcome to the result of the stage or of the job.
        """
        if batch.ending is None:
            return batch
        ending = self._stages.check_broadcast(batch.ending, ledger)
        self.stage_end = self._stages.stage_end(ending, ledger)
        self.job_end = None if self.stage_end else self._stages.job_end(ending)
        return replace(batch, ending=self.job_end, stage_end=self.stage_end)

    @property
    def awaits_item_results(self) -> bool:
        """Whether the job is ending, and nodes can still hold results by item in memory."""
        is_by_item = self._spec.rules.item_cache is not None
        return is_by_item and self.job_end is not None and not self._context.alone

    def store_item_results(self, closing: threading.Event) -> Steps[None]:
        """Make all nodes store their results by item, so that an immediate rerun finds them."""
        context = self._context
        request = StoreItemResults(self._spec.job_id)
        deadline_s = context.clock.now_s() + STORING_S_MAX
        nodes = [node.member for node in context.nodes()]
        while nodes and not closing.is_set() and context.clock.now_s() < deadline_s:
            timeout_s = RESPONSE_S_MAX + context.me.allowance_s
            replies = yield AskAll(dict.fromkeys(nodes, request), timeout_s)
            if nodes := [node for node, reply in replies.items() if isinstance(reply, Busy)]:
                yield Sleep(POLL_S, closing)

    def build_cache_entry(self, end: StageEnd) -> EndedStage | None:
        """Describe the current stage for :meth:`store`, or return None if it is not cached."""
        if (described := self._stages.build_cache_entry(end)) is None:
            return None
        spec = self._spec
        secrets = self._spec.functions.secrets
        return EndedStage(spec.job_id, spec.name, *described, end, self._is_wanted, secrets)

    def store(self, stage: EndedStage) -> None:
        """Try to store a stage in the cache. This can be slow."""
        try:
            self._context.store_stage(stage)
        except Exception:
            # A bug in the library must only prevent the stage's reuse, and not fail the job.
            log.exception("job %s: stage %d cannot be cached", stage.job_id, stage.cached.number)

    def delete_obsolete_data(self, *, has_ended: bool = False) -> None:
        """Notify all nodes to delete the data that no remaining stage reads."""
        if (message := self._stages.obsolete_data(has_ended=has_ended)) is not None:
            self._context.broadcast(message)
