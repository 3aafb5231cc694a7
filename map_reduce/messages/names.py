"""The names of a job's blocks.

All names begin with the job's id, so the blocks can be deleted together. Blocks that are needed
only while the job runs have their own prefixes. The specification's name is the id itself, so its
place on the ring is the job's place, and the nodes that hold it watch the job.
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
"""Begins the id of each group of cache entries. The id of a job, a digest, never does."""

_CACHE_ENTRY = r"[0-9a-f]{64}/([0-9a-f]{32})/([0-9a-z][0-9a-z.-]{0,63})/([0-9a-f]{1,14})"


def is_job_id(text: str) -> bool:
    """Whether the text can be a job's id (``dht/records/paxos.py``). A job's data is deleted by its
    id: any other text, such as "", could delete data of other jobs."""
    return _JOB_ID.fullmatch(text) is not None


def is_check_id(text: str) -> bool:
    """Whether the text can be the id of a check of a job's functions."""
    return _CHECK_ID.fullmatch(text) is not None


def is_block(text: str) -> bool:
    """Whether the text can be the name of a job's block. A store keeps names in memory, and uses
    them as file names."""
    return _BLOCK.fullmatch(text) is not None or is_cache_block(text)


def check(job_id: str, number: int) -> str:
    return f"check-{job_id}-{number}"


def checked_job(check_id: str) -> str:
    """The job whose functions a check tests; any other name is returned unchanged."""
    return check_id.removeprefix("check-").partition("-")[0]


def of_job(job_id: str) -> str:
    """The prefix of everything stored for a job: all ids have the same length."""
    return job_id


def temporary_prefixes(job_id: str) -> tuple[str, ...]:
    """The prefixes of blocks that are useless once a job has ended."""
    return (f"{job_id}/input/", map_outputs(job_id), f"{job_id}/functions", f"{job_id}/calls/")


def job_of(name: str) -> str:
    """The id of the job that a block belongs to."""
    return name.partition("/")[0]


def is_replicated(name: str) -> bool:
    """Whether the ring keeps copies. A map output has none, because it can be made again."""
    return not name.startswith(f"{job_of(name)}/map/")


def is_intermediate(name: str) -> bool:
    """Whether only later stages of its job read the block, so that it has fewer copies."""
    return _INTERMEDIATE in name and name.startswith(f"{job_of(name)}/result/")


def is_temporary(name: str) -> bool:
    """Whether the block is deleted as soon as its job has ended."""
    return name.startswith(temporary_prefixes(job_of(name)))


def is_task_output(name: str) -> bool:
    """Whether only nodes store such a block."""
    job_id = job_of(name)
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
    """``choice`` selects one of the possible names of an input block
    (``dht/ring/placement.py``)."""
    return _chosen(f"{job_id}/input/{number}", choice)


def loop_data(job_id: str, name: str) -> str:
    """The name by which attempts refer to data that the script of a loop has sent to their node."""
    return f"{job_id}/input/{name}"


def kept(script_id: str, digest: bytes) -> str:
    """A part of a script's upload (``dht/blocks/upload_cache.py``). Its id takes the place of a
    job's."""
    return f"{script_id}/kept/{digest[:20].hex()}"


def is_kept(name: str) -> bool:
    return name.startswith(f"{job_of(name)}/kept/")


def last_part(name: str) -> str:
    return name.rpartition("/")[2]


def dataset_block(job_id: str, number: int, choice: int = 0) -> str:
    """A block that outlives the job until it is deleted, because other jobs read it."""
    return _chosen(f"{job_id}/data/{number}", choice)


def map_outputs(job_id: str) -> str:
    """The prefix of a job's map outputs."""
    return f"{job_id}/map/"


def map_output(attempt: AttemptId) -> str:
    return f"{attempt.job_id}/map/{attempt_suffix(attempt)}"


def journals(attempt: AttemptId) -> str:
    """The prefix of the journals of calls for an attempt's split."""
    return f"{attempt.job_id}/calls/{attempt.stage}-{attempt.task}/"


def result(
    attempt: AttemptId, choice: int = 0, *, intermediate: bool = False, piece: int = 0
) -> str:
    """``intermediate``: the attempt's stage is not the last of its job. ``piece``: the record
    before which a piece of its output ends."""
    mark = _piece_suffix(piece) + (_INTERMEDIATE if intermediate else "")
    return _chosen(f"{attempt.job_id}/result/{attempt_suffix(attempt)}{mark}", choice)


def saved_result(attempt: AttemptId, choice: int = 0) -> str:
    """Files that are written before the last stage. They outlast the output of their own stage."""
    return _chosen(f"{attempt.job_id}/result/saved.{attempt_suffix(attempt)}", choice)


def result_parts(job_id: str, epoch: int) -> str:
    """The list of a large result's parts, made by the master of an epoch."""
    return f"{job_id}/parts/{epoch}"


def sample(attempt: AttemptId) -> str:
    """The sample of the keys in an attempt's result."""
    return f"{result(attempt, intermediate=True)}.sample"


def bad_records(attempt: AttemptId, piece: int = 0) -> str:
    """What an attempt has skipped. Unlike the output of its stage, it lasts as long as the job."""
    suffix = attempt_suffix(attempt) + _piece_suffix(piece)
    return f"{attempt.job_id}/result/bad.{attempt.phase}.{suffix}"


def _piece_suffix(end: int) -> str:
    return f".to{end}" if end else ""


def bad_record_list(job_id: str, epoch: int) -> str:
    """The list of a job's blocks with bad records, made by the master of an epoch."""
    return f"{job_id}/parts/{epoch}.bad"


def stage_end(job_id: str, epoch: int, stage: int) -> str:
    """The end of a stage, as the master of an epoch has decided it."""
    return f"{job_id}/parts/{epoch}.{stage}"


def stage_prefixes(job_id: str, shuffles: Iterable[int], outputs: Iterable[int]) -> list[str]:
    """The prefixes of the map outputs of some stages, and of the output of some."""
    return [
        *(f"{job_id}/map/{stage}-" for stage in shuffles),
        *(f"{job_id}/result/{stage}-" for stage in outputs),
    ]


def _chosen(name: str, choice: int) -> str:
    return f"{name}~{choice}" if choice else name


def attempt_suffix(attempt: AttemptId) -> str:
    """A name that no other attempt of the job in the same phase has."""
    part = f".{attempt.first}" if attempt.first else ""
    stage = f"{attempt.stage}-" if attempt.stage else ""
    return f"{stage}{attempt.task}.{attempt.epoch}.{attempt.number}{part}"


class CacheEntryName(NamedTuple):
    """The parts of the name of a block that holds an entry of the cache."""

    key: str
    name: str
    stored_at_us: int


def cache_group(random: bytes) -> str:
    """The id of a group of cache entries. It takes the place of a job's id in their names."""
    return (_CACHE_PREFIX + random.hex())[:64]


def is_cache_group(text: str) -> bool:
    return text.startswith(_CACHE_PREFIX) and is_job_id(text)


def cache_label(group: str) -> str:
    """The block with the name of the job that has made a group."""
    return f"{group}/label"


def cache_entry(group: str, key: str, name: str, stored_at_us: int) -> str:
    return f"{group}/{key}/{name}/{stored_at_us:x}"


def parse_cache_entry(block: str) -> CacheEntryName | None:
    """The parts of the name of a cache entry's block; None for any other name."""
    match = re.fullmatch(_CACHE_ENTRY, block) if block.startswith(_CACHE_PREFIX) else None
    return None if match is None else CacheEntryName(match[1], match[2], int(match[3], 16))


def is_cache_block(name: str) -> bool:
    """Whether the block is an entry of the cache, or the label of a group."""
    group = job_of(name)
    return is_cache_group(group) and (name == cache_label(group) or bool(parse_cache_entry(name)))


class NamesByJob:
    """Finds all names of a job without searching the names of other jobs.

    Not thread-safe: the owner holds a lock.
    """

    def __init__(self) -> None:
        self._jobs: dict[str, dict[str, None]] = {}  # the names of each job, in order

    def add(self, name: str) -> None:
        """Add a name, if it is new."""
        self._jobs.setdefault(job_of(name), {})[name] = None

    def discard(self, name: str) -> None:
        """Remove a name, if it is there."""
        job_id = job_of(name)
        of_job = self._jobs.get(job_id, {})
        of_job.pop(name, None)
        if not of_job:
            self._jobs.pop(job_id, None)

    def of_job(self, job_id: str) -> list[str]:
        return list(self._jobs.get(job_id, ()))

    def beginning_with(self, prefix: str) -> list[str]:
        """The names with this prefix. This is fast if the prefix contains a whole job id."""
        job_id = job_of(prefix)
        if job_id != prefix or is_job_id(prefix):
            return [name for name in self._jobs.get(job_id, ()) if name.startswith(prefix)]
        return [name for names in self._jobs.values() for name in names if name.startswith(prefix)]
