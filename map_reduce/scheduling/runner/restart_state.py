"""Preserves a node's work on running jobs across a restart, if the node has a data folder.

**Map outputs** are written without ``fsync``, so a power failure can leave them with the right
length but the wrong content. After a restart they are verified once, in the background. Outputs
whose segments match their checksums are offered to masters, and the others are deleted.

**Attempts** are logged to one file per job, so that the job's report also counts the attempts that
were lost with the node. This file is not synced either, so a power failure can lose its last lines.

A job may have finished while the node was down. The node therefore queries the watchers of the
restored jobs, and deletes a job's data if the job has finished or if no node has known it for
``UNKNOWN_S_MAX``.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol

import msgspec

from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import BlockCorruptError, BlockMissingError
from map_reduce.execution.shuffle.segments import HEADER, decode_segment, read_header
from map_reduce.messages import AttemptId, AttemptsBegun, JobFinished, RestoredWork, names
from map_reduce.messages.base import json_decoder
from map_reduce.scheduling.effects import Steps
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.system.files import discard_file
from map_reduce.util.fs import make_storage_error

log = logging.getLogger(__name__)

UNKNOWN_S_MAX = 300.0
"""How long to keep a job's restored data if no node recognizes the job.

It is long enough for the machines of a cluster to boot one after another.
"""

ATTEMPTS_REPORTED_MAX = 20_000
"""Maximum number of attempts to report to a master after a restart.

The most recent attempts are reported, because the master's ledger already has the earlier ones.
"""


class AttemptLog(Protocol):
    """A persistent log of the attempts that a node has accepted. Thread-safe."""

    def read(self) -> list[AttemptId]: ...

    def add(self, attempt: AttemptId) -> None: ...

    def delete(self, job_id: str) -> None: ...


class DiskAttemptLog:
    """An :class:`AttemptLog` in a folder, with a file for each job and a line for each attempt."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def read(self) -> list[AttemptId]:
        """Return the attempts of all jobs, skipping damaged lines. Can raise ConfigError."""
        attempts = []
        try:
            for path in [*self._folder.iterdir()] if self._folder.exists() else []:
                if not names.is_job_id(path.name):
                    continue
                lines = map(_decode_line, path.read_bytes().splitlines())
                if found := [id_ for id_ in lines if id_ and id_.job_id == path.name]:
                    attempts += found
                else:
                    discard_file(path)
        except OSError as error:
            raise make_storage_error("attempts", self._folder, error) from error
        return attempts

    def add(self, attempt: AttemptId) -> None:
        if not names.is_job_id(attempt.job_id):
            return
        try:
            os.makedirs(self._folder, mode=0o700, exist_ok=True)
            with open(self._folder / attempt.job_id, "ab", buffering=0) as file:
                # Start with a newline, because the previous line may have been only partly written.
                file.write(b"\n" + msgspec.json.encode(attempt))
        except OSError as error:
            # This is not fatal, because only a statistic in the job's report depends on the log.
            log.info("%s could not be recorded in %s: %s", attempt, self._folder, error)

    def delete(self, job_id: str) -> None:
        try:
            if names.is_job_id(job_id):
                discard_file(self._folder / job_id)
        except OSError as error:
            # The node tries again after its next restart.
            log.info("the attempts of job %s could not be deleted: %s", job_id, error)


def _decode_line(line: bytes) -> AttemptId | None:
    try:
        return json_decoder(AttemptId).decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


class _RestoredJob(msgspec.Struct):
    # The last time at which any node recognized the job.
    known_s: float
    attempts: list[AttemptId] = []
    # The names of the map outputs that have not been verified yet.
    unchecked: set[str] = set()
    intact: list[str] = []


class RestoredJobs:
    """The map outputs and attempt logs that a node found on its disk at startup. Thread-safe.

    Args:
        outputs: the names of the map outputs in the store.
        now_s: returns the monotonic time in seconds.
    """

    def __init__(
        self,
        store: BlockStore,
        outputs: Iterable[str],
        attempt_log: AttemptLog,
        now_s: Callable[[], float],
    ) -> None:
        self._store = store
        self._log = attempt_log
        self._now_s = now_s
        self._lock = threading.Lock()
        self._jobs: dict[str, _RestoredJob] = {}
        for name in outputs:
            self._job(names.get_job_id(name)).unchecked.add(name)
        for attempt in attempt_log.read():
            self._job(attempt.job_id).attempts.append(attempt)

    def _job(self, job_id: str) -> _RestoredJob:
        return self._jobs.setdefault(job_id, _RestoredJob(self._now_s()))

    @property
    def is_empty(self) -> bool:
        return not self._jobs

    def log_attempt(self, attempt: AttemptId) -> None:
        """Log an accepted attempt, so that the node still knows about it after a restart."""
        self._log.add(attempt)

    def describe(self, job_id: str, stage: int) -> RestoredWork:
        """Return the map outputs and attempts that this node restored from disk for a stage."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is None:
                return RestoredWork()
            outputs = tuple(name.removeprefix(job_id) for name in job.intact)
            is_complete = not job.unchecked
        begun = tuple(
            AttemptsBegun(id_.phase, id_.task, id_.first, id_.epoch, id_.number + 1)
            for id_ in job.attempts[-ATTEMPTS_REPORTED_MAX:]
            if id_.stage == stage
        )
        return RestoredWork(outputs, begun, is_complete)

    def forget(self, job_id: str) -> None:
        """Forget a finished job. The caller deletes its map outputs."""
        with self._lock:
            self._jobs.pop(job_id, None)
        self._log.delete(job_id)

    def verify_and_prune(
        self, masters: MasterContact, is_served: Callable[[str], bool]
    ) -> Steps[None]:
        """Verify the restored map outputs, and delete those of finished or unknown jobs.

        Only one thread may run these steps.

        Args:
            is_served: returns whether the node is currently working on a job.
        """
        with self._lock:
            jobs = dict(self._jobs)
        for job_id, job in jobs.items():
            if not masters.is_over(job_id):
                self._check_outputs(job)
        for job_id, job in jobs.items():
            is_over = masters.is_over(job_id)
            known = (
                None if is_over or is_served(job_id) else (yield from masters.find_master(job_id))
            )
            if known is not None or is_served(job_id):
                job.known_s = self._now_s()
            is_abandoned = self._now_s() - job.known_s >= UNKNOWN_S_MAX
            if is_over or isinstance(known, JobFinished) or is_abandoned:
                self.forget(job_id)
                self._store.delete_prefix(names.map_outputs(job_id))

    def _check_outputs(self, job: _RestoredJob) -> None:
        for name in sorted(job.unchecked):
            try:
                check_segments(self._store, name)
            except (BlockCorruptError, BlockMissingError, OSError) as error:
                log.info("a map output from before the restart cannot be used: %s", error)
                self._store.discard(name)
            else:
                with self._lock:
                    job.intact.append(name)
            with self._lock:
                job.unchecked.remove(name)


def check_segments(store: BlockStore, name: str) -> None:
    """Verify that all segments of a map output match their checksums.

    Raises:
        BlockCorruptError, BlockMissingError, OSError: the map output is unusable.
    """
    position = 0
    _, size_bytes = store.read(name, 0, 0)
    while position < size_bytes:
        header = read_header(store.read(name, position, HEADER.size)[0], name)
        body = position + HEADER.size
        position = body + header.body_bytes
        if position > size_bytes:
            raise BlockCorruptError(f"{name} ends within partition {header.partition}")
        decode_segment(header, store.read(name, body, header.body_bytes)[0], name)
