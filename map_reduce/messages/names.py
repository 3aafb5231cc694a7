"""Builds and classifies the names of a job's blocks.

All names start with the job's id, so that the blocks can be deleted together. Blocks that are only
needed while the job runs have their own prefixes. The specification's name is the id itself, so it
is stored at the job's position on the ring, and the nodes that hold it become the job's watchers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from map_reduce.messages.work import AttemptId

_JOB_ID = re.compile(r"[0-9a-f]{64}")
_CHECK_ID = re.compile(r"check-[0-9a-f]{64}-[0-9]{1,9}")
_BLOCK = re.compile(r"[0-9a-f]{64}(/[0-9a-z/.~-]{1,64})?")

_INTERMEDIATE = ".inter"

_CACHE_PREFIX = "cace" * 4
"""Prefix of the id of every group of cache entries. Job ids are digests, and never have it."""

_CACHE_ENTRY = r"[0-9a-f]{64}/([0-9a-f]{32})/([0-9a-z][0-9a-z.-]{0,63})/([0-9a-f]{1,14})"


def is_job_id(text: str) -> bool:
    """Return whether a string is a well-formed job id (``dht/records/paxos.py``).

    A job's data is deleted by prefix, so any other string, such as "", could delete other jobs'
    data.
    """
    return _JOB_ID.fullmatch(text) is not None


def is_check_id(text: str) -> bool:
    """Return whether a string is a well-formed id of a function check."""
    return _CHECK_ID.fullmatch(text) is not None


def is_block(text: str) -> bool:
    """Return whether a string is a well-formed block name.

    Names are restricted because a store holds them in memory and uses them as file names.
    """
    return _BLOCK.fullmatch(text) is not None or is_cache_block(text)


def check(job_id: str, number: int) -> str:
    return f"check-{job_id}-{number}"


def get_checked_job_id(check_id: str) -> str:
    """Return the id of the job that a check belongs to. Other names are returned unchanged."""
    return check_id.removeprefix("check-").partition("-")[0]


def job_prefix(job_id: str) -> str:
    """Return the prefix of all of a job's blocks. It is unambiguous, as ids have one length."""
    return job_id


def temporary_prefixes(job_id: str) -> tuple[str, ...]:
    """Return the prefixes of the blocks that are no longer needed once a job has finished."""
    return (f"{job_id}/input/", map_outputs(job_id), f"{job_id}/functions", f"{job_id}/calls/")


def get_job_id(name: str) -> str:
    """Return the id of the job that a block belongs to."""
    return name.partition("/")[0]


def is_replicated(name: str) -> bool:
    """Return whether a block is replicated. Map outputs are not, as they can be recomputed."""
    return not name.startswith(f"{get_job_id(name)}/map/")


def is_intermediate(name: str) -> bool:
    """Return whether a block is an intermediate result, which only later stages of its job read.

    Such blocks are stored with fewer copies.
    """
    return _INTERMEDIATE in name and name.startswith(f"{get_job_id(name)}/result/")


def is_temporary(name: str) -> bool:
    """Return whether a block is deleted as soon as its job has finished."""
    return name.startswith(temporary_prefixes(get_job_id(name)))


def is_task_output(name: str) -> bool:
    """Return whether a block is of a kind that only nodes store, and never clients."""
    job_id = get_job_id(name)
    return name.startswith(
        tuple(f"{job_id}/{kind}/" for kind in ("map", "result", "parts", "calls"))
    )


def specification(job_id: str) -> str:
    return job_id


def is_specification(name: str) -> bool:
    return "/" not in name


def functions(job_id: str) -> str:
    return f"{job_id}/functions"


def input_block(job_id: str, number: int, choice: int = 0) -> str:
    """Return the name of an input block.

    ``choice`` selects one of several candidate names (``dht/ring/placement.py``).
    """
    return _add_choice_suffix(f"{job_id}/input/{number}", choice)


def spool(attempt: AttemptId) -> str:
    """Return the name of the block with the records that an attempt has read for other tasks."""
    return f"{attempt.job_id}/input/spool.{attempt_suffix(attempt)}"


def loop_data(job_id: str, name: str) -> str:
    """Return the name by which attempts refer to data that a loop has sent to their node."""
    return f"{job_id}/input/{name}"


def kept(script_id: str, digest: bytes) -> str:
    """Return the name of a cached part of a script's upload (``dht/blocks/upload_cache.py``).

    The name starts with the script's id instead of a job id.
    """
    return f"{script_id}/kept/{digest[:20].hex()}"


def is_cached_upload(name: str) -> bool:
    return name.startswith(f"{get_job_id(name)}/kept/")


def last_part(name: str) -> str:
    return name.rpartition("/")[2]


def dataset_block(job_id: str, number: int, choice: int = 0) -> str:
    """Return the name of a dataset block, which outlives its job so that others can read it."""
    return _add_choice_suffix(f"{job_id}/data/{number}", choice)


def map_outputs(job_id: str) -> str:
    """Return the prefix of a job's map outputs."""
    return f"{job_id}/map/"


def map_output(attempt: AttemptId) -> str:
    return f"{attempt.job_id}/map/{attempt_suffix(attempt)}"


def journals(attempt: AttemptId) -> str:
    """Return the prefix of the call journals for an attempt's split."""
    return f"{attempt.job_id}/calls/{attempt.stage}-{attempt.task}/"


def result(
    attempt: AttemptId, choice: int = 0, *, intermediate: bool = False, piece: int = 0
) -> str:
    """Return the name of the block with an attempt's result.

    Args:
        intermediate: whether the attempt's stage is not the job's last stage.
        piece: for a partial output, the exclusive end of its records.
    """
    mark = _partial_output_suffix(piece) + (_INTERMEDIATE if intermediate else "")
    return _add_choice_suffix(f"{attempt.job_id}/result/{attempt_suffix(attempt)}{mark}", choice)


def saved_result(attempt: AttemptId, choice: int = 0) -> str:
    """Return the name of a block for files that are saved by a stage other than the last.

    The block is kept after its stage's other data has been deleted.
    """
    return _add_choice_suffix(f"{attempt.job_id}/result/saved.{attempt_suffix(attempt)}", choice)


def result_parts(job_id: str, epoch: int) -> str:
    """Return the name of the block that lists the parts of a large result.

    The master of each epoch writes its own list.
    """
    return f"{job_id}/parts/{epoch}"


def sample(attempt: AttemptId) -> str:
    """Return the name of the block with a sample of the keys in an attempt's result."""
    return f"{result(attempt, intermediate=True)}.sample"


def bad_records(attempt: AttemptId, piece: int = 0) -> str:
    """Return the name of the block with an attempt's skipped records.

    Unlike the stage's output, this block lasts as long as the job.
    """
    suffix = attempt_suffix(attempt) + _partial_output_suffix(piece)
    return f"{attempt.job_id}/result/bad.{attempt.phase}.{suffix}"


def _partial_output_suffix(end: int) -> str:
    return f".to{end}" if end else ""


def bad_record_list(job_id: str, epoch: int) -> str:
    """Return the name of the block that lists a job's blocks of skipped records.

    The master of each epoch writes its own list.
    """
    return f"{job_id}/parts/{epoch}.bad"


def stage_end(job_id: str, epoch: int, stage: int) -> str:
    """Return the name of the block in which an epoch's master stores a stage's summary."""
    return f"{job_id}/parts/{epoch}.{stage}"


def stage_prefixes(job_id: str, shuffles: Iterable[int], outputs: Iterable[int]) -> list[str]:
    """Return the block name prefixes for the data of the given stages.

    The prefixes cover the map outputs of the stages in ``shuffles``, and the results of the stages
    in ``outputs``.
    """
    return [
        *(f"{job_id}/map/{stage}-" for stage in shuffles),
        *(f"{job_id}/result/{stage}-" for stage in outputs),
    ]


def _add_choice_suffix(name: str, choice: int) -> str:
    return f"{name}~{choice}" if choice else name


def attempt_suffix(attempt: AttemptId) -> str:
    """Return a suffix that is unique among the job's attempts in the same phase."""
    part = f".{attempt.first}" if attempt.first else ""
    stage = f"{attempt.stage}-" if attempt.stage else ""
    return f"{stage}{attempt.task}.{attempt.epoch}.{attempt.number}{part}"


class CacheEntryName(NamedTuple):
    """The components of the name of a block that holds a cache entry."""

    key: str
    name: str
    stored_at_us: int


def cache_group(random: bytes) -> str:
    """Return the id of a group of cache entries, which replaces the job id in their names."""
    return (_CACHE_PREFIX + random.hex())[:64]


def is_cache_group(text: str) -> bool:
    return text.startswith(_CACHE_PREFIX) and is_job_id(text)


def cache_label(group: str) -> str:
    """Return the name of a cache group's label block, which names the job that created it."""
    return f"{group}/label"


def cache_entry(group: str, key: str, name: str, stored_at_us: int) -> str:
    return f"{group}/{key}/{name}/{stored_at_us:x}"


def parse_cache_entry(block: str) -> CacheEntryName | None:
    """Parse the name of a cache entry's block, or return None for any other name."""
    match = re.fullmatch(_CACHE_ENTRY, block) if block.startswith(_CACHE_PREFIX) else None
    return None if match is None else CacheEntryName(match[1], match[2], int(match[3], 16))


def is_cache_block(name: str) -> bool:
    """Return whether a block is a cache entry or the label of a cache group."""
    group = get_job_id(name)
    return is_cache_group(group) and (name == cache_label(group) or bool(parse_cache_entry(name)))


class NamesByJob:
    """An index of block names by job id.

    Not thread-safe: the owner must hold a lock.
    """

    def __init__(self) -> None:
        self._jobs: dict[str, dict[str, None]] = {}  # job id -> names, in insertion order

    def add(self, name: str) -> None:
        """Add a name if it is not already present."""
        self._jobs.setdefault(get_job_id(name), {})[name] = None

    def discard(self, name: str) -> None:
        """Remove a name if it is present."""
        job_id = get_job_id(name)
        job_names = self._jobs.get(job_id, {})
        job_names.pop(name, None)
        if not job_names:
            self._jobs.pop(job_id, None)

    def of_job(self, job_id: str) -> list[str]:
        return list(self._jobs.get(job_id, ()))

    def starting_with(self, prefix: str) -> list[str]:
        """Return the names with this prefix. This is fast if the prefix has a complete job id."""
        job_id = get_job_id(prefix)
        if job_id != prefix or is_job_id(prefix):
            return [name for name in self._jobs.get(job_id, ()) if name.startswith(prefix)]
        return [name for names in self._jobs.values() for name in names if name.startswith(prefix)]
