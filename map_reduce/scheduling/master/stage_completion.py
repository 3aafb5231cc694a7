"""Ends the stages of a job for its master.

::

    the scheduler ends ─▶ decide ─▶ the master writes the end ─▶ store ─▶ the next stage begins
                                                                          ─▶ delete obsolete data
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from msgspec.structs import replace

from map_reduce.messages import JobSpec
from map_reduce.scheduling.jobs.effects import Commit
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.stages import StageSequence
from map_reduce.scheduling.jobs.stored_state import JobEnd, StageEnd
from map_reduce.scheduling.master.context import EndedStage, MasterContext

log = logging.getLogger("map_reduce.jobs.master.stage_ends")


class StageEnder:
    """Does what the end of each stage of one job needs.

    Args:
        is_wanted: whether the job still waits for a stage to be stored in the cache.

    Attributes:
        stage_end, job_end: the current stage ends as one of these. It is decided, but perhaps not
            written yet.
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
        """Return the batch to write: the end of a scheduler is that of a stage, or of the job."""
        if batch.ending is None:
            return batch
        self.stage_end = self._stages.stage_end(batch.ending, ledger)
        self.job_end = None if self.stage_end else self._stages.job_end(batch.ending)
        return replace(batch, ending=self.job_end, stage_end=self.stage_end)

    def to_store(self, end: StageEnd) -> EndedStage | None:
        """Describe the current stage for :meth:`store`; None if the cache is not to have it."""
        if (described := self._stages.to_store(end)) is None:
            return None
        spec = self._spec
        secrets = self._spec.functions.secrets
        return EndedStage(spec.job_id, spec.name, *described, end, self._is_wanted, secrets)

    def store(self, stage: EndedStage) -> None:
        """Store a stage in the cache, if that is possible. It can take long."""
        try:
            self._context.store_stage(stage)
        except Exception:  # a defect in this library, which must cost only the reuse
            log.exception("job %s: stage %d cannot be cached", stage.job_id, stage.cached.number)

    def delete_obsolete_data(self, *, has_ended: bool = False) -> None:
        """Tell all nodes to delete the data that no remaining stage reads."""
        if (message := self._stages.obsolete_data(has_ended=has_ended)) is not None:
            self._context.broadcast(message)
