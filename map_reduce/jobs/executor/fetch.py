"""Fetches an attempt's input into local files before the attempt takes a slot.

For the driver, a fetch is a single step (``jobs/steps.py``) that keeps its thread. Most of a
job's bytes come this way, in threads of this module, and resuming a generator for each piece would
slow it down. The simulator of jobs has its own fetcher.

The number and size of the requests to each other node are limited by a *link*: a lane
(``transport/lanes.py``) with a pace, which is adapted to the time that its requests take
(:class:`FetchWindow`). All attempts of the node share the links.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from map_reduce.blocks.service import RingBlocks
from map_reduce.blocks.store import BlockStore
from map_reduce.errors import (
    BlockMissingError,
    ClusterError,
    MapReduceError,
    NotListening,
    NotTrusted,
    ProtocolError,
    Refused,
    Unreachable,
)
from map_reduce.jobs.executor.shuffle_plan import (
    UNDER_WAY_MAX,
    FetchPlan,
    FetchRequest,
    FetchWindow,
    timeout_s,
)
from map_reduce.jobs.steps import Steps, in_one
from map_reduce.messages import (
    RANGES_MAX,
    AttemptId,
    CheckWork,
    FilePlace,
    FilePlaces,
    GetFiles,
    GetRanges,
    Message,
    NoBlock,
    Ranges,
    ReduceWork,
    SampleWork,
    Source,
    StartAttempt,
    block_of,
    names,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.transport.lanes import LaneCall, Lanes
from map_reduce.transport.peers import Peers
from map_reduce.util.scratch import remove

# ------------------------------------------------------------------ fetching


THREADS_MAX = 12
"""The number of requests under way in all. Each holds one reply in memory."""

PACES_KEPT_MAX = 1024


class Links:
    """The links of one node. Safe to use from many threads. Its owner closes it after the
    transport, which ends the requests that its threads wait for."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._paces: dict[Address, FetchWindow] = {}
        self._lanes = Lanes(
            "map-reduce-links", threads_max=THREADS_MAX, per_lane_max=self._under_way_max
        )

    def run(self, node: Address, call: LaneCall) -> None:
        """Run a call that sends a request to the node, in its turn. Dropped after :meth:`close`."""
        self._lanes.run(node, call)

    def waiting(self, node: Address) -> int:
        """How many calls wait for their turn."""
        return self._lanes.waiting(node)

    def bytes_max(self, node: Address) -> int:
        """How many bytes to request from the node at a time."""
        with self._lock:
            return self._pace(node).bytes_max

    def took(self, node: Address, length_bytes: int, seconds: float) -> None:
        """Note how long the answer to a request has taken."""
        with self._lock:
            self._pace(node).took(length_bytes, seconds)

    def failed(self, node: Address, length_bytes: int) -> bool:
        """Note that a request got no answer. Returns whether to repeat it with a smaller size."""
        with self._lock:
            return self._pace(node).failed(length_bytes)

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        self._lanes.close()

    def _under_way_max(self, node: Address) -> int:
        with self._lock:
            return self._pace(node).under_way_max

    def _pace(self, node: Address) -> FetchWindow:
        pace = self._paces.get(node)
        if pace is None:
            if len(self._paces) >= PACES_KEPT_MAX:
                del self._paces[next(iter(self._paces))]
            pace = self._paces[node] = FetchWindow()
        return pace


# ------------------------------------------------------------------ fetches


class Fetcher:
    """Fetches for the attempts of one node.

    Args:
        links: the links for map outputs; their owner closes them.
        scratch: a folder for fetched files; its owner deletes it.
        wanted: whether an attempt is still wanted.
        now_s: monotonic seconds.
        shuffles: whether to fetch map outputs too; otherwise the workers have them.
    """

    def __init__(
        self,
        peers: Peers,
        blocks: RingBlocks,
        store: BlockStore,
        links: Links,
        scratch: Path,
        wanted: Callable[[StartAttempt], bool],
        now_s: Callable[[], float],
        *,
        shuffles: bool = True,
    ) -> None:
        self._shuffles = shuffles
        self._blocks = blocks
        self._shuffling = Shuffling(peers, store, links, wanted, now_s)
        self._scratch = scratch
        self._made: set[AttemptId] = set()  # attempts that have a folder
        self._jobs: set[str] = set()  # jobs and checks that have one

    def _job_folder(self, job_id: str) -> Path:
        """The folder for everything that is fetched for a job or a check. It belongs to this node
        alone, so it can be deleted as a whole."""
        return self._scratch / f"of-{quote(job_id, safe='')}"

    def folder(self, attempt: AttemptId) -> Path:
        return self._job_folder(attempt.job_id) / f"{attempt.phase}-{names.of_attempt(attempt)}"

    def forget(self, attempt: AttemptId) -> None:
        """Delete what was fetched for this attempt alone."""
        if attempt in self._made:
            self._made.discard(attempt)
            folder = self.folder(attempt)
            try:
                os.unlink(folder / SOURCES)
                os.rmdir(folder)
            except OSError:  # there are other files in it
                remove(folder)

    def stop(self, attempt: AttemptId) -> None:
        self._shuffling.stop(lambda one: one == attempt)

    def close(self) -> None:
        """Stop fetching map outputs, and refuse all later requests."""
        self._shuffling.close()

    def forget_job(self, job_id: str) -> None:
        """Stop fetching a job's map outputs, and delete all that was fetched for the job or
        check."""
        self._shuffling.stop(lambda attempt: attempt.job_id == job_id)
        for attempt in [attempt for attempt in tuple(self._made) if attempt.job_id == job_id]:
            self._made.discard(attempt)
        if job_id in self._jobs:
            self._jobs.discard(job_id)
            remove(self._job_folder(job_id))

    def _make_folder(self, order: StartAttempt) -> Path:
        self._made.add(order.attempt)
        self._jobs.add(order.attempt.job_id)
        folder = self.folder(order.attempt)
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def functions_of(self, job_id: str) -> Path | None:
        """The file with a job's functions, or None if it was not fetched."""
        path = self._functions_path(job_id)
        return path if path.exists() else None

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        """Fetch all that an attempt needs into local files.

        Raises:
            LostSource: a map output can't be fetched.
            MapReduceError: a block can't be fetched, or the attempt is no longer wanted.
        """
        return in_one(partial(self._fetch, order))

    def _fetch(self, order: StartAttempt) -> LocalInput:
        functions = self._fetch_functions(order)
        work = order.work
        if isinstance(work, ReduceWork):
            if not self._shuffles:
                return LocalInput(functions)
            sources = self._shuffling.fetch(order, work, lambda: self._make_folder(order))
            return LocalInput(functions, None, sources)
        if isinstance(work, CheckWork):
            return LocalInput(functions)
        if isinstance(work, SampleWork):
            return LocalInput(functions, None, self._fetch_splits(order, work))
        block = block_of(work.split)
        if block is not None:
            folder = self._make_folder(order)
            return LocalInput(functions, self._blocks.fetch(block, folder / "split"))
        return LocalInput(functions)

    def _fetch_functions(self, order: StartAttempt) -> Path | None:
        if order.functions.ref is None:
            return None
        path = self._functions_path(order.attempt.job_id)
        if path.exists():
            return path
        folder = self._make_folder(order)
        fetched = self._blocks.fetch(order.functions.ref, folder / "functions")
        if fetched.parent == folder:  # not this node's own copy of the block
            fetched = fetched.replace(path)  # simultaneous fetches write equal files
        return fetched

    def _functions_path(self, job_id: str) -> Path:
        return self._job_folder(job_id) / "functions"

    def _fetch_splits(self, order: StartAttempt, work: SampleWork) -> tuple[LocalSource, ...]:
        """Fetch the blocks of splits. Returns a file for each, with no path if it has no block."""
        found = []
        for number, split in enumerate(work.splits):
            path = Path()
            if (block := block_of(split)) is not None:
                path = self._blocks.fetch(block, self._make_folder(order) / f"split-{number}")
            found.append(LocalSource(path, 0, 0))
        return tuple(found)


# ----------------------------------------------------------------------
# Fetching map outputs for the attempts that reduce them.
#
# Map outputs of this node are read from its own files or memory. Those of other nodes on the same
# machine are read in place (see the end of this module). All others come over the network, as
# :class:`FetchPlan` plans it:
#
#     attempt's thread ── plan ──▶ requests over links, side by side ──▶ other nodes' map outputs
#           waits  ◀── complete, or lost ──  their threads write into the attempt's file
#
# - **One limit for the node.** Up to three requests are under way to each other node, for all
#   attempts together, or fewer if they take long. The total is limited too (:class:`Links`).
# - **Turns.** An attempt has one or a few places in the queue for each node that it needs, and goes
#   to the end of the queue with each request. So attempts share links evenly.
# - **Waiting.** Attempts' threads wait for the links' threads, which wait only for other nodes,
#   with a deadline. An attempt that has failed or is no longer wanted sends no more requests, and
#   its thread stops waiting even if requests are under way: their answers are dropped.


class LostSource(MapReduceError):
    """A map output cannot be fetched from the node that should have it."""

    def __init__(self, source: Source, why: MapReduceError) -> None:
        super().__init__(str(why))
        self.source = source


class _Silent(LostSource):
    """A map output cannot be fetched because its node has not answered for long."""


def ranges_of(store: BlockStore, message: GetRanges) -> Message:
    """Answer a request for parts of map outputs on this node."""
    found = []
    for name, offset, length_bytes in message.rows:
        try:
            data, _ = store.read(message.prefix + name, offset, length_bytes)
        except BlockMissingError:
            return NoBlock(message.prefix + name)
        if len(data) < length_bytes:
            return NoBlock(message.prefix + name)
        found.append(data)
    return Ranges(b"".join(found))


def answers_about_map_outputs(
    store: BlockStore, me: Address
) -> dict[type[Message], Callable[[Any], Message]]:
    """The handlers for requests from nodes that fetch map outputs from the node at ``me``."""
    return {GetRanges: partial(ranges_of, store), GetFiles: partial(files_of, store, me)}


class Shuffling:
    """Fetches map outputs for the attempts of one node. Safe to use from many threads.

    Args:
        links: their owner closes them.
        wanted: whether an attempt is still wanted.
        now_s: monotonic seconds.
    """

    def __init__(
        self,
        peers: Peers,
        store: BlockStore,
        links: Links,
        wanted: Callable[[StartAttempt], bool],
        now_s: Callable[[], float],
    ) -> None:
        self._peers = peers
        self._store = store
        self._links = links
        self._wanted = wanted
        self._now_s = now_s
        self._lock = threading.Lock()
        self._under_way: set[_Haul] = set()
        self._closed = False

    def fetch(
        self, order: StartAttempt, work: ReduceWork, make_folder: Callable[[], Path]
    ) -> tuple[LocalSource, ...]:
        """Fetch the work's sources. Returns their places in local files, in the work's order.

        Args:
            make_folder: creates the folder for one file with all fetched data, since creating many
                files is slow. Called only if there is such data.

        Raises:
            LostSource: a source cannot be fetched.
            Refused: the attempt is no longer wanted.
            OSError: the file cannot be written.
        """
        found: dict[int, LocalSource] = {}
        small: dict[int, bytes] = {}
        elsewhere: list[int] = []
        for number, source in enumerate(work.sources):
            if source.node != self._peers.member.address:
                elsewhere.append(number)
            elif (data := self._store.bytes_of(source.name)) is not None:
                small[number] = data[source.offset : source.offset + source.length_bytes]
                if len(small[number]) < source.length_bytes:
                    raise LostSource(source, _not_here(source))
            elif (path := self._store.path_of(source.name)) is not None:
                found[number] = LocalSource(path, source.offset, source.length_bytes)
            else:
                raise LostSource(source, _not_here(source))
        found |= sources_on_this_machine(self._peers, work, elsewhere, make_folder)
        elsewhere = [number for number in elsewhere if number not in found]
        if small or elsewhere:
            path, at = make_folder() / SOURCES, 0
            with open(path, "wb") as file:  # buffered, so that a short write raises an error
                for number, data in small.items():
                    file.write(data)
                    found[number] = LocalSource(path, at, len(data))
                    at += len(data)
            plan = FetchPlan(work, elsewhere, self._peers.member.address, at)
            self._carry_out(_Haul(order, plan, path, self._now_s()))
            for number, at in plan.places.items():
                found[number] = LocalSource(path, at, work.rows[number][3])
        return tuple(found[number] for number in range(len(work.rows)))

    def stop(self, concerns: Callable[[AttemptId], bool]) -> None:
        """Stop fetching for some attempts, which are no longer wanted."""
        with self._lock:
            stopped = [haul for haul in self._under_way if concerns(haul.order.attempt)]
        for haul in stopped:
            haul.fail(Refused("the attempt was cancelled"))

    def close(self) -> None:
        """Stop all fetching and refuse later requests. Does not wait for requests under way."""
        self._closed = True
        self.stop(lambda attempt: True)

    def _carry_out(self, haul: _Haul) -> None:
        plan = haul.plan
        if not plan.left_bytes:
            return
        with self._lock:
            closed = self._closed
            self._under_way.add(haul)
        try:
            if closed or not self._wanted(haul.order):  # from here on stop() finds it
                raise Refused("the attempt was cancelled")
            for node in plan.nodes:
                places = min(UNDER_WAY_MAX, plan.runs(node, self._links.bytes_max(node)))
                for _ in range(places):
                    self._links.run(node, partial(self._step, haul, node))
            haul.wait()
        finally:
            with self._lock:
                self._under_way.discard(haul)

    # ------------------------------------------------------------------ in the links' threads

    def _step(self, haul: _Haul, node: Address) -> bool:
        """Fetch one run. Returns whether to fetch another."""
        try:
            run = haul.take(node, self._links.bytes_max(node))
            if run is None:
                return False
            begun_s = self._now_s()
            try:
                data = self._ask(haul.plan, run)
            except _Silent as silent:
                self._tell_others(silent, node, begun_s)
                raise
            if data is None:
                haul.put_back(run)
            else:
                haul.bring(run, data)
        except Exception as error:  # noqa: BLE001  # the attempt's thread waits
            haul.fail(error)
            return False
        return True

    def _ask(self, plan: FetchPlan, run: FetchRequest) -> bytes | None:
        """Request a run. Returns its bytes, or None if it must be requested again in smaller runs.

        Raises:
            LostSource: a source in the run, or the node, cannot be reached.
        """
        length_bytes = run.length_bytes
        begun_s = self._now_s()
        try:
            reply = self._peers.request(
                run.node,
                plan.request(run),
                Ranges,
                NoBlock,
                timeout_s=timeout_s(length_bytes),
            )
            if isinstance(reply, NoBlock):
                lost = plan.source_called(run, reply.name)
                raise LostSource(lost, _not_here(lost))
            if len(reply.data) != length_bytes:
                raise ProtocolError(
                    f"{run.node} sent {len(reply.data)} bytes of map outputs, asked for "
                    f"{length_bytes}"
                )
        except LostSource:
            raise
        except MapReduceError as error:
            silent = isinstance(error, Unreachable)
            gone = isinstance(error, NotListening | NotTrusted)
            if silent and not gone and self._links.failed(run.node, length_bytes):
                return None
            kind = _Silent if silent and not gone else LostSource
            raise kind(plan.source(run.parts[0].number), error) from error
        self._links.took(run.node, length_bytes, self._now_s() - begun_s)
        return reply.data

    def _tell_others(self, silent: _Silent, node: Address, begun_s: float) -> None:
        """Also fail the attempts that have waited in the silent node's queue since the request
        began. Otherwise each would find out in turn, after the same wait."""
        with self._lock:
            waiting = [haul for haul in self._under_way if haul.since_s <= begun_s]
        for haul in waiting:
            haul.fail_waiting_for(node, silent)


class _Haul:
    """The sources that are fetched for one attempt, until they are complete or one fails."""

    def __init__(self, order: StartAttempt, plan: FetchPlan, path: Path, since_s: float) -> None:
        self.order = order
        self.plan = plan
        self.since_s = since_s
        self._path = path
        self._lock = threading.Lock()
        self._over = threading.Event()
        self._error: Exception | None = None

    def take(self, node: Address, bytes_max: int) -> FetchRequest | None:
        """The next run to request from the node, or None if there is none."""
        with self._lock:
            return None if self._over.is_set() else self.plan.take(node, bytes_max)

    def put_back(self, run: FetchRequest) -> None:
        with self._lock:
            self.plan.put_back(run)

    def bring(self, run: FetchRequest, data: bytes) -> None:
        """Write a run's bytes.

        The file is opened for each write, and only while the attempt waits. So no file stays open
        afterwards, and nothing is written to a file that belongs to another attempt by then.
        """
        if self._over.is_set():
            return
        view, at = memoryview(data), run.at
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            while view:
                written = os.pwrite(descriptor, view, at)
                view, at = view[written:], at + written
        finally:
            os.close(descriptor)
        with self._lock:
            self.plan.arrived(run)
            if not self.plan.left_bytes:
                self._over.set()

    def fail(self, error: Exception) -> None:
        """Stop: a source cannot be fetched or is not wanted. Only the first reason counts."""
        with self._lock:
            if not self._over.is_set():
                self._error = error
                self._over.set()

    def fail_waiting_for(self, node: Address, why: LostSource) -> None:
        """Fail if something still has to be requested from this node."""
        run = self.take(node, 1) if node in self.plan.nodes else None
        if run is not None:
            self.fail(LostSource(self.plan.source(run.parts[0].number), why))

    def wait(self) -> None:
        """Return when everything is there. Raises the reason if fetching has failed."""
        self._over.wait()
        if self._error is not None:
            raise self._error


def _not_here(source: Source) -> BlockMissingError:
    return BlockMissingError(
        f"{source.node} does not have block {source.name}, or only a part of it"
    )


# ----------------------------------------------------------------------
# Reading map outputs of other nodes on this machine in place.
#
# Nodes on loopback are on one machine. Without certificates they also belong to one user, who can
# read all their files; with certificates that is not certain. So a node asks another one on
# loopback for its files: the path of each, and its device, inode and size. It makes a hard link to
# the file in the attempt's own folder, and checks that the link is the expected file, a plain file,
# and owned by this user. If any of that fails (another user, a container's own file system, another
# disk, a deleted file), the node requests the bytes as from any other node.
#
# The link keeps the file's bytes until the attempt has ended, even if the other node deletes the
# file or dies.


SOURCES = "sources"
"""The name of the file with all fetched sources of an attempt."""

FILE_BYTES_MIN = 64 << 10
"""Smaller parts of a map output are cheaper to request together with others."""

NOWHERE = FilePlace("", 0, 0, 0)


def files_of(store: BlockStore, me: Address, message: GetFiles) -> FilePlaces:
    """Answer a request for the paths of map outputs. Nodes that are not on loopback get none."""
    if not me.is_loopback:
        return FilePlaces(())
    return FilePlaces(tuple(_place(store, message.prefix + name) for name in message.names))


def _place(store: BlockStore, name: str) -> FilePlace:
    if store.bytes_of(name) is not None:  # path_of() would write it to disk
        return NOWHERE
    path = store.path_of(name)
    try:
        found = None if path is None else os.stat(path)
    except OSError:
        found = None  # deleted just now
    if found is None:
        return NOWHERE
    return FilePlace(str(path), found.st_dev, found.st_ino, found.st_size)


def sources_on_this_machine(
    peers: Peers, work: ReduceWork, numbers: Iterable[int], make_folder: Callable[[], Path]
) -> dict[int, LocalSource]:
    """Link those of the given sources that can be read in place.

    Args:
        numbers: numbers of sources on other nodes.
        make_folder: creates the folder for the links.
    """
    if not peers.member.address.is_loopback:
        return {}
    of_node: dict[int, list[int]] = {}
    for number in numbers:
        place, _, _, length_bytes = work.rows[number]
        if length_bytes >= FILE_BYTES_MIN and work.nodes[place].is_loopback:
            of_node.setdefault(place, []).append(number)
    found: dict[int, LocalSource] = {}
    for place, asked in of_node.items():
        for begin in range(0, len(asked), RANGES_MAX):
            some = asked[begin : begin + RANGES_MAX]
            message = GetFiles(work.prefix, tuple(work.rows[number][1] for number in some))
            try:
                files = peers.request(work.nodes[place], message, FilePlaces).files
            except ClusterError:  # its bytes are requested instead, with more patience
                break
            for number, file in zip(some, files, strict=False):
                _, _, offset, length_bytes = work.rows[number]
                if not file.path or offset + length_bytes > file.size_bytes:
                    continue
                name = make_folder() / f"source-{number}"
                if _is_linked(file, name):
                    found[number] = LocalSource(name, offset, length_bytes)
    return found


def _is_linked(file: FilePlace, name: Path) -> bool:
    """Make ``name`` a hard link to the file. Returns whether it is the expected file."""
    try:
        os.link(file.path, name, follow_symlinks=False)
        got = os.lstat(name)
    except (OSError, ValueError):  # ValueError: no file can have this name
        return False
    if (
        stat.S_ISREG(got.st_mode)
        and got.st_uid == os.getuid()
        and (got.st_dev, got.st_ino, got.st_size) == (file.device, file.inode, file.size_bytes)
    ):
        return True
    name.unlink()
    return False
