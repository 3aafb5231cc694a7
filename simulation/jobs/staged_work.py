"""Computes the outcomes of a pipeline's attempts, which read the blocks of earlier stages."""

from __future__ import annotations

from pathlib import Path

from map_reduce.errors import ClusterError
from map_reduce.execution.failures import to_failed_outcome
from map_reduce.messages import (
    MapWork,
    Outcome,
    SideInput,
    StartAttempt,
    WholeWork,
    get_split_block,
    get_split_chunks,
)
from map_reduce.messages.local_files import LocalInput
from map_reduce.scheduling.jobs.stored_state import StageEnd
from map_reduce.testing.virtual_cluster.work import UserWork


class StagedUserWork(UserWork):
    """A :class:`UserWork` that also provides attempts with stored splits and side inputs."""

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        try:
            return super().outcome(order, node)
        except ClusterError as error:
            # One of the attempt's input blocks was deleted.
            return to_failed_outcome(error, order.attempt, f"node {node}")

    def _local(self, order: StartAttempt) -> LocalInput:
        work = order.work
        side_inputs = tuple(map(self._fetch_side_input, order.side_inputs))
        local = super()._local(order)._replace(side_inputs=side_inputs)
        if isinstance(work, MapWork) and (chunks := get_split_chunks(work.split)):
            data = (chunk if isinstance(chunk, bytes) else self._read(chunk) for chunk in chunks)
            return local._replace(split=self.write_file(b"".join(data)))
        if isinstance(work, MapWork | WholeWork) and (block := get_split_block(work.split)):
            return local._replace(split=self.write_file(self._read(block)))
        return local

    def _fetch_side_input(self, side: SideInput) -> Path:
        end = StageEnd.decode(self._read(side.end))
        parts = end.samples if side.is_sample else end.parts
        return self.write_file(b"".join(map(self._read_part, parts)))

    def write_file(self, data: bytes) -> Path:
        """Write ``data`` to a new file and return its path. The file is deleted after the run."""
        path = self._new_path()
        path.write_bytes(data)
        return path
