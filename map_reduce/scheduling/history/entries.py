"""Builds and encodes the history entry for a finished job.

All of an entry's data is in the job's record before any node learns that the job has finished, so
every node that reads the record builds the same entry.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from map_reduce.errors import ProtocolError, shortened
from map_reduce.messages import (
    Failure,
    PastJob,
    PastJobStart,
    PastJobSummary,
    StageProgress,
    Tally,
    Timeline,
)
from map_reduce.messages.base import NOT_DECODABLE, json_decoder, msgpack_decoder
from map_reduce.util.environment import Secrets, known_secrets
from map_reduce.util.redaction import redact, redact_links

if TYPE_CHECKING:
    from map_reduce.scheduling.jobs.stored_state import JobEnd

STEPS_MIN = 20
"""Steps are dropped from an oversized history entry only while it has more than this many."""

PAST_BYTES_MAX = 34 << 10
"""Maximum encoded size of one history entry. Larger entries are shortened."""

STAGE_NAME_CHARACTERS_MIN = 20
"""Minimum length to which stage names are truncated when a history entry is too large."""


class SkimmedPastJob(PastJobStart, frozen=True, array_like=True):
    """A :class:`PastJob` whose large fields are not decoded."""

    failure: msgspec.Raw = msgspec.Raw()
    tally: msgspec.Raw = msgspec.Raw()
    figures: msgspec.Raw = msgspec.Raw()
    timeline: msgspec.Raw = msgspec.Raw()
    command: msgspec.Raw = msgspec.Raw()
    owner: str = ""
    title: str = ""

    def line(self) -> PastJobSummary:
        return PastJobSummary(*(getattr(self, name) for name in PastJobSummary.__struct_fields__))


def redact_entry(job: PastJob) -> PastJob:
    """Return a job with secrets redacted from its strings. Older versions could store some."""
    replace = msgspec.structs.replace
    failure = job.failure
    if failure is not None:
        failure = replace(failure, message=redact(failure.message), output=redact(failure.output))
    skipped = tuple(
        replace(bad, where=redact(bad.where), record=redact(bad.record), error=redact(bad.error))
        for bad in job.tally.skipped
    )
    warnings = tuple((redact(subject), redact(text)) for subject, text in job.tally.warnings)
    stages = (replace(stage, name=redact_links(stage.name)) for stage in job.progress.stages)
    return replace(
        _replace_stages(job, stages),
        name=redact_links(job.name),
        title=redact_links(job.title),
        command="",
        failure=failure,
        tally=replace(job.tally, skipped=skipped, warnings=warnings),
    )


def without_secrets(job: PastJob) -> PastJob:
    """Prepare a job for storage: redact its strings, and drop pickles that contain a secret."""

    def drop_if_secret(pickled: bytes) -> bytes:
        text = pickled.decode("latin-1")
        return pickled if redact(text) == text else b""

    replace = msgspec.structs.replace
    job = redact_entry(job)
    if secrets := known_secrets():
        job = _redact_secret_values(job, secrets)
    failure = job.failure
    if failure is not None:
        failure = replace(
            failure, exception=drop_if_secret(failure.exception), call=drop_if_secret(failure.call)
        )
    skipped = tuple(replace(bad, call=drop_if_secret(bad.call)) for bad in job.tally.skipped)
    return replace(job, failure=failure, tally=replace(job.tally, skipped=skipped))


def _redact_secret_values(job: PastJob, secrets: Secrets) -> PastJob:
    """Conceal secret values in a job's pickles, and mask them elsewhere, as in counter names."""
    # Imported lazily, because many programs have no secrets.
    from map_reduce.scheduling.jobs import redaction
    from map_reduce.util.secret_values import mask

    failure = redaction.redact_failure(job.failure, secrets)
    tally = redaction.redact_tally(job.tally, secrets)
    data = msgspec.msgpack.encode(msgspec.structs.replace(job, failure=failure, tally=tally))
    return msgpack_decoder(PastJob).decode(mask(data))


def build_entry(job_id: str, epoch: int, ending: JobEnd) -> PastJob:
    """Build a job's history entry from the outcome in its record."""
    tally = ending.tally
    return PastJob(
        job_id=job_id,
        name=ending.name,
        submitted_at_s=ending.submitted_at_s,
        ended_at_s=ending.ended_at_s,
        epoch=epoch,
        progress=ending.progress,
        skipped=tally.records_skipped + tally.keys_skipped + tally.extra_failed,
        failure=ending.failure,
        tally=msgspec.structs.replace(tally, bad_blocks=(), bad_list=None, answers=None),
        figures=ending.figures,
        timeline=ending.timeline,
        owner=ending.owner,
        title=ending.title,
    )


def entry_from_record(job_id: str, value: bytes | None) -> PastJob | None:
    """Build a history entry from a job record's value. Return None if the job has not finished.

    Raises:
        ProtocolError: the value is not a valid job record.
    """
    # Imported lazily, because a loop has no record.
    from map_reduce.dht.records.lease import Lease
    from map_reduce.scheduling.jobs.stored_state import JobState

    lease = Lease.decode(value)
    ending = JobState.decode(lease.payload).ending
    if ending is None or not ending.ended_at_s:
        return None
    return build_entry(job_id, lease.epoch, ending)


def encode_entry(job: PastJob) -> bytes:
    """Encode a job as one line of JSON, of at most ``PAST_BYTES_MAX``."""
    line = msgspec.json.encode(job)
    while len(line) > PAST_BYTES_MAX:
        job = _shorten(job)
        line = msgspec.json.encode(job)
    return line


def decode_entry(line: bytes) -> PastJob:
    """Decode a line of the history. Raises ProtocolError if it is corrupt."""
    try:
        return json_decoder(PastJob).decode(line)
    except NOT_DECODABLE as error:
        raise ProtocolError(f"a line of the history of jobs cannot be read: {error}") from error


def _shorten(job: PastJob) -> PastJob:
    """Return a smaller history entry, without some of its least useful data."""
    replace = msgspec.structs.replace
    tally = job.tally
    failure = job.failure
    stages = job.progress.stages
    name_length = max((len(stage.name) for stage in stages), default=0)
    has_long_stages = len(msgspec.json.encode(stages)) > PAST_BYTES_MAX // 2
    if has_long_stages and name_length > STAGE_NAME_CHARACTERS_MIN:
        return _shorten_stages(job, max(name_length // 2, STAGE_NAME_CHARACTERS_MIN))
    if tally.stacks:
        fewer_stacks = tally.stacks[: len(tally.stacks) // 2]
        return replace(job, tally=replace(tally, stacks=fewer_stacks))
    if len(tally.steps) > STEPS_MIN:
        from map_reduce.scheduling.jobs.step_totals import keep_slowest

        slowest = keep_slowest(tally.steps, len(tally.steps) // 2)
        return replace(job, tally=replace(tally, steps=slowest))
    if job.timeline != Timeline():
        return replace(job, timeline=Timeline())
    if tally.skipped:
        fewer = tally.skipped[: len(tally.skipped) // 2]
        return replace(job, tally=replace(tally, skipped=fewer))
    if failure is not None and failure.exception:
        return replace(job, failure=replace(failure, exception=b""))
    if failure is not None and failure.call:
        return replace(job, failure=replace(failure, call=b""))
    if failure is not None and failure.output:
        return replace(job, failure=replace(failure, output=""))
    if has_long_stages and name_length:
        return _shorten_stages(job, name_length // 2)
    if failure is not None and len(failure.message) > len(job.name):
        half = failure.message[: len(failure.message) // 2]
        return replace(job, failure=Failure(failure.kind, half))
    if tally.warnings:
        return replace(job, tally=replace(tally, warnings=tally.warnings[:-1]))
    if tally.counters or tally.steps:
        return replace(job, tally=Tally())
    if job.name:
        return replace(job, name=job.name[: len(job.name) // 2])
    return _replace_stages(replace(job, command="", failure=None), ())


def _shorten_stages(job: PastJob, name_length: int) -> PastJob:
    """Truncate the stage names, and round the stages' floats, which are long in JSON."""
    stages = (
        msgspec.structs.replace(
            stage,
            name=shortened(stage.name, name_length)[:name_length],
            fraction=round(stage.fraction, 3),
            elapsed_s=round(stage.elapsed_s, 3),
        )
        for stage in job.progress.stages
    )
    return _replace_stages(job, stages)


def _replace_stages(job: PastJob, stages: Iterable[StageProgress]) -> PastJob:
    replace = msgspec.structs.replace
    return replace(job, progress=replace(job.progress, stages=tuple(stages)))
