"""Reads a finished job's results, in each of the forms that ``JobHandle`` offers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from map_reduce.client.cluster.outage import retry_during_outage
from map_reduce.client.jobs.monitor import JobMonitor
from map_reduce.client.reporting.formatting import short_id
from map_reduce.client.results.fetch import (
    ResultPairs,
    open_parts,
    prefetch_parts,
    read_part_pairs,
    saved_format,
)
from map_reduce.errors import ConfigError, JobError
from map_reduce.messages import JobStatus, OutputPart
from map_reduce.pickling.broadcast import Broadcast, BroadcastDict
from map_reduce.pickling.results import are_plain, load_result_dict, read_result_dict
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next

PREVIEW_BYTES_MAX = 32 << 20
"""Maximum number of bytes to fetch for a preview of the results."""


class ResultReader:
    """Reads the results of one job. Each method takes the job's final status."""

    def __init__(self, session: Session, job_id: str, monitor: JobMonitor) -> None:
        self._session = session
        self._job_id = job_id
        self._monitor = monitor

    def parts(self, status: JobStatus) -> Iterator[OutputPart]:
        """Yield all output parts. The status lists only the first few, so request the rest."""
        parts = status.parts
        count = 0
        while True:
            yield from parts
            count += len(parts)
            if count >= status.parts_total:
                return
            parts = retry_during_outage(self._session, partial(self._monitor.status, count)).parts

    def fetch_parts(self, status: JobStatus) -> Iterator[OutputPart]:
        """Yield all output parts, prefetching their contents with :func:`prefetch_parts`."""
        return prefetch_parts(self.parts(status), self._session)

    def batches_by_part(self, status: JobStatus) -> Iterator[Iterator[ResultPairs]]:
        """Yield, for each part, an iterator over its batches of (key, value) pairs."""
        for part in self.fetch_parts(status):
            yield read_part_pairs(part, self._session, self._job_id)

    def preview(self, status: JobStatus) -> Iterable[tuple[Any, Any]]:
        """Return the first few results, or nothing if that would require a large download."""
        part = next((part for part in status.parts if part.records), None)
        if part is None or saved_format(status):
            return ()
        if part.ref and part.size_bytes > PREVIEW_BYTES_MAX:
            return ()
        return next(read_part_pairs(part, self._session, self._job_id), [])

    def read_dict(self, status: JobStatus) -> dict[Any, Any]:
        """Return all results as a dict. Raises UserCodeError if they cannot be unpickled here."""
        with contextlib.closing(open_parts(self.fetch_parts(status), self._session)) as files:
            return read_result_dict(files, self._job_id, unpickle_next)

    def read_broadcast(self, status: JobStatus) -> Broadcast | BroadcastDict:
        """Return all results as a mapping that is cheap to send to workers."""
        with contextlib.closing(open_parts(self.fetch_parts(status), self._session)) as files:
            parts = [(file.read(), records) for file, records in files]
        if all(are_plain(data) for data, _ in parts):
            return Broadcast(parts, self._job_id)
        return BroadcastDict(load_result_dict(parts, self._job_id, unpickle_next))

    def check_has_pairs(self, status: JobStatus) -> None:
        """Raise JobError if the tasks have written files instead of pairs."""
        if saved_as := saved_format(status):
            raise JobError(
                f"the tasks of job {self._job_id} wrote its results as {saved_as} files, which can "
                "only be saved. Call save(folder) on the job's handle, or run: map-reduce fetch "
                f"{short_id(self._job_id)} --output FOLDER{self._session.flags}"
            )

    def check_files_match(self, status: JobStatus, format: str, *, by_key: bool) -> None:
        """Raise ConfigError if the files that the tasks wrote do not match the requested output."""
        saved_as = saved_format(status)
        if by_key:
            raise ConfigError(
                f"job {self._job_id} uses save_as, so its tasks already wrote its files, which "
                "are not split by key. To use by=, start the job without save_as"
            )
        if format not in ("", saved_as):
            raise ConfigError(
                f"the tasks of job {self._job_id} wrote its results as {saved_as}, so they cannot "
                f"be saved as {format}. Omit the format, or run the job again with that format"
            )
