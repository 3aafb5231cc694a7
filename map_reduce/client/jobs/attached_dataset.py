"""The handle of a dataset that was attached by its id.

Nodes treat a dataset as a job without input or results, whose specification lists the blocks.
"""

from __future__ import annotations

from typing import Any, NoReturn

from map_reduce.client.inputs.kinds import AnyInput, RingInput
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.client.reporting.formatting import short_id
from map_reduce.errors import BlockMissingError, JobError
from map_reduce.messages import JobStatus, Split, get_split_bytes
from map_reduce.scheduling.master.specification import decode_specification
from map_reduce.session.cluster import Session
from map_reduce.util import hints


class AttachedDataset(JobHandle[Any, Any]):
    """A dataset returned by :meth:`ServerInterface.attach`, usable as a job's or pipeline's input.

    It has no results to fetch, and only :meth:`release` deletes it.

    Args:
        splits: the dataset's splits, or None if they are unknown.
    """

    is_dataset = True

    def __init__(
        self,
        session: Session,
        submitted: SubmittedJob,
        name: str,
        splits: tuple[Split, ...] | None,
        keeper: object,
    ) -> None:
        super().__init__(session, submitted, name, show_progress=False, keeper=keeper)
        self.size_bytes = sum(map(get_split_bytes, splits or ()))
        self._splits = splits

    def _ipython_display_(self) -> None:
        print(repr(self))

    def as_source(self) -> AnyInput:
        """Internal. Return the dataset as an input. Raises JobError if released or unreadable."""
        if self._monitor.is_released:
            raise JobError(f"dataset {self.id} was released; store it again")
        if self._splits is None:
            # Imported lazily, because an embedded node does not need discovery.
            from map_reduce.server.discovery import find_origin

            upgrade = hints.upgrade_nodes_hint(find_origin(self._session.entries))
            raise JobError(
                f"{short_id(self.id)} is a dataset of an earlier version of map-reduce, which only "
                "the program that stored it can read. Store the dataset again with this version. "
                f"If the nodes are older too, first {upgrade}"
            )
        return RingInput(self._splits, (), self.fetch_block)

    def result(self, timeout_s: float | None = None) -> NoReturn:
        """Raise JobError: a dataset has no results."""
        name = short_id(self.id)
        raise JobError(
            f"{name} is a dataset, so it has items and no results. It is still stored. To get its "
            f'items in Python, write server.read(server.attach("{name}")).collect()'
        )

    broadcast = _await_unfetched = result


def attach_dataset(
    session: Session, submitted: SubmittedJob, status: JobStatus, keeper: object = None
) -> AttachedDataset | None:
    """Return a handle if the job is a dataset, and None otherwise. Raises ClusterError."""
    progress = status.progress
    if progress.stages or progress.map_tasks_total or status.spec is None:
        return None
    try:
        spec = decode_specification(session.blocks.get(status.spec))
    except BlockMissingError:
        if progress.phase == "done":
            raise
        # This is a job that is waiting for lost nodes, or that failed because they were lost.
        return None
    splits = spec.dataset
    is_dataset = splits is not None
    if not is_dataset and b"no_map" in spec.functions.inline:
        from map_reduce.migrations.datasets import is_unlisted_dataset

        is_dataset = is_unlisted_dataset(spec)
    return AttachedDataset(session, submitted, status.name, splits, keeper) if is_dataset else None
