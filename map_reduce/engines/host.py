"""Runs attempts for an engine's worker, in separate worker processes beside it.

An engine's process has its own hash seed, heap, threads and signal handlers, and if user code
crashes, it is lost with all its data. So attempts run as on a ring: in processes of their job, with
a fixed seed. These can be timed, limited and killed, and their failure names the record that caused
it. They start with the first attempt here, and end after ``IDLE_S`` without one, or with the
engine's process.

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
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from map_reduce._version import PYTHON, VERSION
from map_reduce.engines.stage_parts import part_lost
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
from map_reduce.messages.local_files import BAD_RECORDS_FILE, LocalInput, LocalSource
from map_reduce.pickling.working_folder import current_folder
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import NodeWorkers, open_pool, start_workers_early
from map_reduce.util.hints import ORIGIN_VARIABLE
from map_reduce.workers.interface import Assignment, OutputData

IDLE_S = 60.0

HOLD_S = 0.05
"""How long a call without work keeps its slot, so that others go to other workers."""

SLOTS_MAX = 1024
"""The most that the settings of a node allow."""

EngineFuture = Future[tuple[Outcome, OutputData]]


class HostedGap(msgspec.Struct, frozen=True, array_like=True):
    """The place of a part of a stage: at an offset in the side input with a number, or in the
    split, which follows the side inputs. ``checksums``: see ``stored_objects.py``."""

    file: int
    offset: int
    checksums: tuple[int, int]


class HostedAttempt(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that is sent to an engine's worker.

    The slices of its call, followed by ``passed``, are the bytes of the ``gaps``, of the
    functions, of the side inputs, of the split, and of ``LocalInput.sources``, if there are any.
    ``tried``: the sites that decline it (``worker_retries.py``). ``slots``: how many calls the
    engine can run in one process. ``checksums``: of each source of a reduce task
    (``stored_objects.py``). ``keeps_part``: whether its part of the stage's output stays in the
    engine.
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


class HostedOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of an attempt, and what it has printed. ``result`` is the output of a reduce task
    if it is too large for the outcome. ``site``: where it ran. ``bad_records``: the file with
    those that it has left out. ``checksums``: of a map's output (``stored_objects.py``), or of a
    part that stays in the engine, which has ``part_bytes``."""

    outcome: Outcome
    lines: tuple[WrittenLine, ...]
    result: bytes | None
    site: str = ""
    bad_records: bytes = b""
    checksums: tuple[int, ...] = ()
    part_bytes: int = 0


class WorkerVersions(msgspec.Struct, frozen=True, array_like=True):
    """The versions that an engine's worker runs, and its ``MR_SLOTS`` (0 if unset)."""

    version: str
    python: str
    slots_max: int = 0


@cache
def _compute_site(pid: int) -> str:
    folder = current_folder()
    facts = platform.node(), os.getuid(), folder, sys.executable, sorted(os.environ.items())
    return hashlib.sha256(ascii(facts).encode()).hexdigest()[:16]


def site() -> str:
    """A name that workers share if they have the same machine, user, folder and environment."""
    return _compute_site(os.getpid())


class AttemptHost:
    """This process's worker processes for attempts, by hash seed and number of slots."""

    def __init__(self) -> None:
        self.begin_anew()

    def begin_anew(self) -> None:
        """Have no processes. A fork must call this, since those that it knows are its parent's."""
        self._changed = threading.Condition()
        self._workers: dict[tuple[int, int], NodeWorkers] = {}
        self._attempts: dict[EngineFuture, AttemptId] = {}
        self._idle_since_s = 0.0

    def run(self, hosted: HostedAttempt, local: LocalInput) -> tuple[HostedOutcome, bytes]:
        """Run an attempt. Returns its outcome, and the output that stays in the engine.

        Raises:
            CancelledError: the attempt was stopped.
        """
        lines: list[WrittenLine] = []
        files: dict[str, Path] = {}
        order = hosted.order
        with self._register(hosted) as (workers, future):
            workers.pool.submit(
                Assignment(
                    order,
                    local,
                    ended=lambda outcome, produced: future.set_result((outcome, produced)),
                    wrote=lines.extend,
                    made_entry=partial(_keep_bad_records, files),
                )
            )
            try:
                outcome, produced = future.result()
            except BaseException:  # stopped, here or by the engine
                workers.pool.stop(*msgspec.structs.astuple(order.attempt))
                raise
            output = _take(produced)
            bad_records = _take(files.get(BAD_RECORDS_FILE))
        told = HostedOutcome(outcome, tuple(lines), None, site(), bad_records)
        if isinstance(outcome, MapOutput) and outcome.kept is None:
            return replace(told, checksums=running_checksums(output, outcome.sizes)), output
        if hosted.keeps_part and output and not isinstance(outcome, Failed):
            checksums = running_checksums(output, [len(output)])
            return replace(told, checksums=checksums, part_bytes=len(output)), output
        return replace(told, result=None if produced is None else output), b""

    def stop(self, attempt: AttemptId) -> None:
        """End an attempt if it runs here."""
        with self._changed:
            for future in [
                other for other, running in self._attempts.items() if running == attempt
            ]:
                future.cancel()

    def folder(self, hosted: HostedAttempt) -> Path:
        with self._changed:
            scratch = self._workers_for(hosted).scratch.folder("fetched")
        return Path(tempfile.mkdtemp(dir=scratch))

    def leave(self) -> None:
        """End the processes, unless an attempt uses them."""
        with self._changed:
            if not self._attempts:
                self._end()

    @contextmanager
    def _register(self, hosted: HostedAttempt) -> Iterator[tuple[NodeWorkers, EngineFuture]]:
        future: EngineFuture = Future()
        with self._changed:
            workers = self._workers_for(hosted)
            self._attempts[future] = hosted.order.attempt
        try:
            yield workers, future
        finally:
            with self._changed:
                del self._attempts[future]
                self._idle_since_s = time.monotonic()

    def _workers_for(self, hosted: HostedAttempt) -> NodeWorkers:
        """Call with the lock held."""
        key = hosted.hash_seed, hosted.slots
        if key not in self._workers:
            if not self._workers:
                threading.Thread(
                    target=self._end_when_idle, name="map-reduce-host", daemon=True
                ).start()
            self._idle_since_s = time.monotonic()
            config = NodeConfig.from_environment()
            if not _slots_max():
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

    def _end_when_idle(self) -> None:
        """End the processes when no attempt has used them for long."""
        with self._changed:
            while self._workers:
                left_s = self._idle_since_s + IDLE_S - time.monotonic()
                if left_s <= 0 and not self._attempts:
                    self._end()
                else:
                    self._changed.wait(max(1.0, left_s))

    def _end(self) -> None:
        """Call with the lock held."""
        for workers in self._workers.values():
            workers.close()
        self._workers.clear()
        self._changed.notify_all()


def _slots_max() -> int:
    """The limit that the user has set for this process, or 0."""
    return NodeConfig.from_environment().slots if os.environ.get("MR_SLOTS") else 0


def _keep_bad_records(files: dict[str, Path], name: str, path: Path) -> None:
    if name == BAD_RECORDS_FILE:
        files[name] = path
    else:
        path.unlink()


def _take(data: OutputData) -> bytes:
    """Return the bytes of an output, and delete its file."""
    if not isinstance(data, Path):
        return data or b""
    content = data.read_bytes()
    data.unlink()
    return content


HOST = AttemptHost()
atexit.register(HOST.leave)
os.register_at_fork(after_in_child=HOST.begin_anew)


def attempt(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Run the attempt of a HostedAttempt. Returns the HostedOutcome, and the output that stays
    in the engine; or nothing if this site declines."""
    hosted = msgpack_decoder(HostedAttempt).decode(argument)
    if hosted.tried and site() in hosted.tried:
        time.sleep(HOLD_S)
        return b"", b""
    if (failed := _check_inputs(hosted, inputs)) is not None:
        return msgspec.msgpack.encode(HostedOutcome(failed, (), None, site())), b""
    folder = HOST.folder(hosted)
    try:
        outcome, output = HOST.run(hosted, _write_inputs(hosted, inputs, folder))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return msgspec.msgpack.encode(outcome), output


def _check_inputs(hosted: HostedAttempt, inputs: Sequence[bytes]) -> Failed | None:
    """Return the attempt's failure if the engine has replaced lost input with other bytes."""
    if not all(map(is_intact, inputs, (gap.checksums for gap in hosted.gaps))):
        return part_lost(hosted.order)
    changed = _changed_sources(hosted, inputs)
    return sources_lost(changed) if changed else None


def _changed_sources(hosted: HostedAttempt, inputs: Sequence[bytes]) -> list[Source]:
    """The sources that the engine has computed again, with other bytes."""
    work = hosted.order.work
    if not isinstance(work, ReduceWork):
        return []
    read = zip(
        work.sources, inputs[len(inputs) - len(work.sources) :], hosted.checksums, strict=True
    )
    return [source for source, data, checksums in read if not is_intact(data, checksums)]


def sources_lost(sources: Sequence[Source]) -> Failed:
    """The outcome that makes the scheduler run the maps of these sources again."""
    failure = Failure(ClusterError.__name__, "the engine lost the output of a map")
    return Failed(failure, retry=True, lost_sources=tuple(sources))


def _write_inputs(hosted: HostedAttempt, inputs: Sequence[bytes], folder: Path) -> LocalInput:
    """Write an attempt's input to files."""
    rest = iter([*inputs, *hosted.passed])
    parts = [(gap, next(rest)) for gap in hosted.gaps]
    functions = split = None
    if hosted.functions:
        functions = folder / "functions"
        functions.write_bytes(next(rest))
    side_inputs = [folder / f"side-{number}" for number in range(len(hosted.order.side_inputs))]
    if hosted.split:
        split = folder / "split"
    for number, path in enumerate(side_inputs if split is None else [*side_inputs, split]):
        _fill_gaps(path, next(rest), [(g.offset, part) for g, part in parts if g.file == number])
    sources = []
    if isinstance(hosted.order.work, SampleWork):  # a file for each split
        for number, data in enumerate(rest):
            path = folder / f"split-{number}"
            path.write_bytes(data)
            sources.append(LocalSource(path, 0, 0))
    else:
        path = folder / "sources"
        offset = 0
        with open(path, "wb") as file:
            for data in rest:
                file.write(data)
                sources.append(LocalSource(path, offset, len(data)))
                offset += len(data)
    return LocalInput(functions, split, tuple(sources), side_inputs=tuple(side_inputs))


def _fill_gaps(path: Path, data: bytes, parts: Sequence[tuple[int, bytes]]) -> None:
    """Write the data to a file, with each part at its offset in the data."""
    view = memoryview(data)
    written = 0
    with open(path, "wb") as file:
        for offset, part in parts:
            file.writelines([view[written:offset], part])
            written = offset
        file.write(view[written:])


def stop(attempt: AttemptId) -> None:
    """End an attempt if it runs in this process."""
    HOST.stop(attempt)


def keep(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Keep bytes in the engine."""
    return b"", argument


def greet(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return this process's versions, as an WorkerVersions."""
    return msgspec.msgpack.encode(WorkerVersions(VERSION, PYTHON, _slots_max())), b""


def identify(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return this worker's site, and numbers that identify its slot, separated by spaces."""
    time.sleep(HOLD_S)
    return f"{site()} {os.getpid()} {threading.get_ident()}".encode(), b""


def check_files(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Return b"1" if these files are the same here as for the client, else b""."""
    from map_reduce.server.shared_files import sees_file  # late: rarely needed

    stamps = msgpack_decoder(tuple[FileStamp, ...]).decode(argument)
    return b"1" if all(map(sees_file, stamps)) else b"", b""
