"""Runs attempts on an engine's worker, in separate child processes.

An engine's process has its own hash seed, heap, threads and signal handlers, and a crash in user
code would destroy it along with all its data. Attempts therefore run as they do on a ring: in
per-job processes with a fixed hash seed. These processes can be timed, limited and killed, and a
crash can be traced to the record that caused it. They start with the first attempt, and exit after
``IDLE_S`` without an attempt, or when the engine's process exits.

The engine calls the public functions of this module (``EngineCall.function``).
"""

from __future__ import annotations

import atexit
import dataclasses
import hashlib
import os
import platform
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import cache, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from map_reduce._version import PYTHON, VERSION
from map_reduce.engines import input_cache
from map_reduce.engines.network_disk import copy_split
from map_reduce.engines.stage_parts import make_lost_part_failure
from map_reduce.engines.stored_objects import is_intact, running_checksums
from map_reduce.errors import ClusterError
from map_reduce.messages import (
    AttemptId,
    Failed,
    Failure,
    FileStamp,
    MapOutput,
    Outcome,
    ReduceWork,
    SampleWork,
    Source,
    StartAttempt,
    WrittenLine,
)
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.local_files import BAD_RECORDS_FILE, SPOOL_FILE, LocalInput, LocalSource
from map_reduce.pickling.working_folder import current_folder
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import NodeWorkers, open_pool, start_workers_early
from map_reduce.util.hints import ORIGIN_VARIABLE
from map_reduce.workers.clean_up_log import CLEAN_UPS
from map_reduce.workers.interface import Assignment, OutputData

IDLE_S = 60.0

HOLD_S = 0.05
"""Time that a no-op call sleeps, so that the engine sends further calls to other workers."""

SLOTS_MAX = 1024
"""Maximum number of slots that a node's configuration allows."""

EngineFuture = Future[tuple[Outcome, OutputData]]


class HostedGap(msgspec.Struct, frozen=True, array_like=True):
    """The position in an input file at which a part of an earlier stage's output is inserted.

    Attributes:
        file: an index into ``HostedAttempt.keys``.
        checksums: the part's checksums; see ``stored_objects.py``.
    """

    file: int
    offset: int
    checksums: tuple[int, int]


class HostedAttempt(msgspec.Struct, frozen=True, array_like=True):
    """An attempt, as it is sent to an engine's worker.

    The call's slices, followed by ``passed``, contain the data of the ``gaps``, the functions, the
    side inputs, the split and ``LocalInput.sources``, in that order and where present. The
    functions can consist of several files (``input_cache.split_functions``).

    Attributes:
        tried: the sites that must decline the attempt (``worker_retries.py``).
        slots: the number of calls that the engine can run in one process.
        checksums: the checksums of each source of a reduce task (``stored_objects.py``).
        keeps_part: whether the attempt's part of the stage's output is stored in the engine.
        keys: for the functions, each side input and the split, where present, the file's key in
            the worker's cache, or "" if the file is not cached (``input_cache.py``).
        omitted: the keys of the files whose data the call does not contain. An omitted split is
            read from a network disk (``network_disk.py``).
    """

    order: StartAttempt
    hash_seed: int
    functions: bool = False
    split: bool = False
    passed: tuple[bytes, ...] = ()
    tried: tuple[str, ...] = ()
    slots: int = 1
    checksums: tuple[tuple[int, int], ...] = ()
    gaps: tuple[HostedGap, ...] = ()
    keeps_part: bool = False
    keys: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()


class HostedOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The outcome and printed output of an attempt that ran on an engine's worker.

    Attributes:
        result: the output of a reduce task, if it is too large to be included in the outcome.
        site: the site on which the attempt ran.
        files: the contents of the attempt's skipped records and spool, by file name.
        checksums: the checksums of the map output or stage part that is stored in the engine
            (``stored_objects.py``).
        part_bytes: the size of that stage part.
        missing: the omitted files that were not in the cache, so that the attempt did not run.
        host: the process that has the attempt's worker (:func:`get_id`).
    """

    outcome: Outcome
    lines: tuple[WrittenLine, ...]
    result: bytes | None
    site: str = ""
    files: tuple[tuple[str, bytes], ...] = ()
    checksums: tuple[int, ...] = ()
    part_bytes: int = 0
    missing: tuple[str, ...] = ()
    host: str = ""


class WorkerVersions(msgspec.Struct, frozen=True, array_like=True):
    """The library version, Python version and slot limit of an engine's worker.

    The slot limit comes from ``MR_SLOTS``, and is 0 if that variable is not set.
    """

    version: str
    python: str
    slots_max: int = 0


@cache
def _compute_site(pid: int) -> str:
    folder = current_folder()
    # Containers can share a host name, and still mount different disks.
    mounts = Path("/proc/self/ns/mnt").resolve().name
    facts = platform.node(), os.getuid(), folder, mounts, sys.executable, sorted(os.environ.items())
    return hashlib.sha256(ascii(facts).encode()).hexdigest()[:16]


def site() -> str:
    """Return an identifier for this worker's machine, user, working directory and environment."""
    return _compute_site(os.getpid())


def get_id() -> str:
    """Return an identifier that no other process has, not even a fork of this one."""
    return f"{CLEAN_UPS.id}-{os.getpid()}"


class AttemptHost:
    """Manages the worker pools that run attempts here, one per hash seed and slot count."""

    def __init__(self) -> None:
        self.reset_state()

    def reset_state(self) -> None:
        """Forget all worker processes.

        A forked child must call this method, because the workers belong to its parent.
        """
        # This lock prevents concurrent attempts from writing the same cached file.
        self.caching = threading.Lock()
        self._changed = threading.Condition()
        self._workers: dict[tuple[int, int], NodeWorkers] = {}
        self._attempts: dict[EngineFuture, AttemptId] = {}
        self._idle_since_s = 0.0

    def run(self, hosted: HostedAttempt, local: LocalInput) -> tuple[HostedOutcome, bytes]:
        """Run an attempt, and return its outcome and the output to store in the engine.

        Raises:
            CancelledError: the attempt was stopped.
        """
        lines: list[WrittenLine] = []
        files: dict[str, Path] = {}
        future: EngineFuture = Future()
        with self._changed:
            workers = self._get_worker_pool(hosted)
            self._attempts[future] = hosted.order.attempt
        try:
            workers.pool.submit(
                Assignment(
                    hosted.order,
                    local,
                    ended=lambda outcome, produced: future.set_result((outcome, produced)),
                    wrote=lines.extend,
                    made_entry=partial(_keep_side_file, files),
                )
            )
            # Ray cancels a call with an interrupt, which cannot wake a blocked thread.
            while not future.done():
                wait([future], HOLD_S)
            outcome, produced = future.result()
            output = _consume_output(produced)
            contents = tuple((name, _consume_output(path)) for name, path in files.items())
        except BaseException:  # For example, the attempt was cancelled by stop() or by the engine.
            workers.pool.stop(*msgspec.structs.astuple(hosted.order.attempt))
            raise
        finally:
            with self._changed:
                del self._attempts[future]
                self._idle_since_s = time.monotonic()
        reply = HostedOutcome(outcome, tuple(lines), None, site(), contents, host=get_id())
        if isinstance(outcome, MapOutput) and outcome.kept is None:
            return replace(reply, checksums=running_checksums(output, outcome.sizes)), output
        if hosted.keeps_part and output and not isinstance(outcome, Failed):
            checksums = running_checksums(output, [len(output)])
            return replace(reply, checksums=checksums, part_bytes=len(output)), output
        return replace(reply, result=None if produced is None else output), b""

    def stop(self, attempt: AttemptId) -> None:
        """Cancel an attempt if it is running on this host."""
        with self._changed:
            for future, running in self._attempts.items():
                if running == attempt:
                    future.cancel()

    def end_job(self, job_id: str) -> None:
        """Start the clean-up of a finished job's workers, if any of them needs one."""
        if CLEAN_UPS.get_status(job_id).pending:
            with self._changed:
                for workers in self._workers.values():
                    workers.pool.stop(job_id)

    def folder(self, hosted: HostedAttempt, name: str) -> Path:
        with self._changed:
            return self._get_worker_pool(hosted).scratch.folder(name)

    def leave(self) -> None:
        """Terminate the worker processes unless an attempt is still running."""
        with self._changed:
            if not self._attempts:
                self._end()

    def _get_worker_pool(self, hosted: HostedAttempt) -> NodeWorkers:
        """Return the worker pool for an attempt, starting it if needed. Call with the lock held."""
        key = hosted.hash_seed, hosted.slots
        if key not in self._workers:
            if not self._workers:
                threading.Thread(
                    target=self._terminate_when_idle, name="map-reduce-host", daemon=True
                ).start()
            self._idle_since_s = time.monotonic()
            config = NodeConfig.from_environment()
            if not _configured_slot_limit():
                slots = min(SLOTS_MAX, max(config.slots, hosted.slots))
                config = dataclasses.replace(config, slots=slots)
            cluster = ClusterConfig(hash_seed=hosted.hash_seed)
            starting = start_workers_early(
                platform.node() or "a worker",
                cluster,
                config,
                alone=True,
                own_variables=((ORIGIN_VARIABLE, "engine"),),
            )
            self._workers[key] = open_pool(starting, config, sees_jobs_end=False)
        return self._workers[key]

    def _terminate_when_idle(self) -> None:
        """Terminate the worker processes once they have been idle for ``IDLE_S``."""
        with self._changed:
            while self._workers:
                remaining_s = self._idle_since_s + IDLE_S - time.monotonic()
                if remaining_s <= 0 and not self._attempts:
                    self._end()
                else:
                    self._changed.wait(max(1.0, remaining_s))

    def _end(self) -> None:
        """Terminate all worker processes. Call with the lock held."""
        for workers in self._workers.values():
            workers.close()
        self._workers.clear()
        self._changed.notify_all()


def _configured_slot_limit() -> int:
    """Return the slot limit that the user set for this process with ``MR_SLOTS``, or 0."""
    return NodeConfig.from_environment().slots if os.environ.get("MR_SLOTS") else 0


def _keep_side_file(files: dict[str, Path], name: str, path: Path) -> None:
    if name in (BAD_RECORDS_FILE, SPOOL_FILE):
        files[name] = path
    else:
        path.unlink()


def _consume_output(data: OutputData) -> bytes:
    """Return the contents of an output. If it is stored in a file, delete the file."""
    if not isinstance(data, Path):
        return data or b""
    content = data.read_bytes()
    data.unlink()
    return content


HOST = AttemptHost()
atexit.register(HOST.leave)
os.register_at_fork(after_in_child=HOST.reset_state)


def attempt(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Run an encoded ``HostedAttempt``, and return the encoded ``HostedOutcome`` and the output.

    The output is stored in the engine. Both results are empty if this site declines the attempt.
    """
    hosted = msgpack_decoder(HostedAttempt).decode(argument)
    if hosted.tried and site() in hosted.tried:
        time.sleep(HOLD_S)
        return b"", b""
    if (failed := _check_inputs(hosted, inputs)) is not None:
        return msgspec.msgpack.encode(HostedOutcome(failed, (), None, site())), b""
    folder = Path(tempfile.mkdtemp(dir=HOST.folder(hosted, "fetched")))
    try:
        local, missing = _write_inputs(hosted, inputs, folder)
        # Free the input before the output is loaded.
        del inputs
        if missing:
            failed = make_lost_sources_failure(())
            return msgspec.msgpack.encode(HostedOutcome(failed, (), None, missing=missing)), b""
        outcome, output = HOST.run(hosted, local)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return msgspec.msgpack.encode(outcome), output


def _check_inputs(hosted: HostedAttempt, inputs: Sequence[bytes]) -> Failed | None:
    """Return a failure if the engine recomputed lost input and got different data, else None."""
    if not all(map(is_intact, inputs, (gap.checksums for gap in hosted.gaps))):
        return make_lost_part_failure(hosted.order)
    work = hosted.order.work
    if not isinstance(work, ReduceWork):
        return None
    read = zip(
        work.sources, inputs[len(inputs) - len(work.sources) :], hosted.checksums, strict=True
    )
    changed = [source for source, data, checksums in read if not is_intact(data, checksums)]
    return make_lost_sources_failure(changed) if changed else None


def make_lost_sources_failure(sources: Sequence[Source]) -> Failed:
    """Return the failure that makes the scheduler rerun the map tasks of these sources."""
    failure = Failure(ClusterError.__name__, "the engine lost the output of a map")
    return Failed(failure, retry=True, lost_sources=tuple(sources))


def _write_inputs(
    hosted: HostedAttempt, inputs: Sequence[bytes], folder: Path
) -> tuple[LocalInput, tuple[str, ...]]:
    """Write an attempt's input to files. Also return the keys of the files that are missing."""
    rest = iter([*inputs, *hosted.passed])
    parts = [(gap, next(rest)) for gap in hosted.gaps]
    cached = HOST.folder(hosted, input_cache.FOLDER)
    files = []
    missing = []
    for number, key in enumerate(hosted.keys):
        path = folder / f"file-{number}"
        files.append(path)
        if key in hosted.omitted:
            if hosted.split and len(files) == len(hosted.keys):
                is_found = copy_split(hosted.order.work, key, path)
            else:
                is_found = input_cache.link(cached, key, path)
            if not is_found:
                missing.append(key)
            continue
        data = next(rest)
        own_parts = [(gap.offset, part) for gap, part in parts if gap.file == number]
        if not key:
            _fill_gaps(path, data, own_parts)
            continue
        with HOST.caching:
            if not input_cache.link(cached, key, path):
                _fill_gaps(path, data, own_parts)
                input_cache.add(cached, key, path)
    functions = files.pop(0) if hosted.functions else None
    split = files.pop() if hosted.split else None
    array_count = len(files) - len(hosted.order.side_inputs)
    sources = []
    # Sampling needs a separate file for each split.
    if isinstance(hosted.order.work, SampleWork):
        for number, data in enumerate(rest):
            path = folder / f"split-{number}"
            path.write_bytes(data)
            sources.append(LocalSource(path, 0, 0))
    else:
        path = folder / "sources"
        with open(path, "wb") as file:
            for data in rest:
                sources.append(LocalSource(path, file.tell(), len(data)))
                file.write(data)
    local = LocalInput(
        functions,
        split,
        tuple(sources),
        arrays=tuple(files[:array_count]),
        side_inputs=tuple(files[array_count:]),
    )
    return local, tuple(missing)


def _fill_gaps(path: Path, data: bytes, parts: Sequence[tuple[int, bytes]]) -> None:
    """Write ``data`` to a file, inserting each part at its offset in ``data``."""
    view = memoryview(data)
    written = 0
    with open(path, "wb") as file:
        for offset, part in parts:
            file.writelines([view[written:offset], part])
            written = offset
        file.write(view[written:])


def stop(attempt: AttemptId) -> None:
    """Cancel an attempt if it is running in this process."""
    HOST.stop(attempt)


def end_job(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Start the clean-up of a job, and return this process's id and ``CleanUpStatus``, encoded."""
    job_id = argument.decode()
    HOST.end_job(job_id)
    time.sleep(HOLD_S)
    return msgspec.msgpack.encode((get_id(), CLEAN_UPS.get_status(job_id))), b""


def greet(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return this process's versions as an encoded ``WorkerVersions``."""
    return msgspec.msgpack.encode(WorkerVersions(VERSION, PYTHON, _configured_slot_limit())), b""


def identify(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return this worker's site, process id and thread id, separated by spaces."""
    time.sleep(HOLD_S)
    return f"{site()} {os.getpid()} {threading.get_ident()}".encode(), b""


def check_files(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return whether this worker sees the client's files, as an encoded ``FileVisibility``."""
    # Imported lazily because it is rarely needed.
    from map_reduce.server import shared_files

    stamps = msgpack_decoder(tuple[FileStamp, ...]).decode(argument)
    seen = shared_files.check_files(stamps, on_any_device=False)
    return msgspec.msgpack.encode(seen), b""
