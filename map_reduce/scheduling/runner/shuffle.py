"""Fetches map outputs for reduce attempts.

This node's map outputs are read from its own files or memory. Those of other nodes on the same
machine are read through hard links (``same_machine.py``). All others are fetched over the network,
following a :class:`FetchPlan`:

    attempt's thread ── plan ──▶ concurrent requests over links ──▶ other nodes' map outputs
          waits  ◀── complete, or lost ──  the links' threads write into the attempt's file

- **Node-wide limits.** All attempts together have up to three requests in flight to each other
  node, or fewer if responses are slow. The total is limited too (``peer_limits.py``).
- **Fairness.** An attempt has one or a few entries in the queue of each node that it needs, and an
  entry moves to the back of the queue after each request. Attempts thus share the links evenly.
- **Waiting.** Attempts' threads wait for the links' threads, which wait only for other nodes, with
  a deadline. An attempt that has failed or is no longer needed sends no more requests. Its thread
  stops waiting even if requests are in flight, and their responses are discarded.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import (
    BlockMissingError,
    MapReduceError,
    NotListening,
    NotTrusted,
    ProtocolError,
    Refused,
    Unreachable,
)
from map_reduce.messages import AttemptId, NoBlock, Ranges, ReduceWork, Source, StartAttempt
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalSource
from map_reduce.scheduling.runner.fetch_window import IN_FLIGHT_MAX, timeout_s
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.same_machine import link_local_sources
from map_reduce.scheduling.runner.shuffle_plan import FetchPlan, FetchRequest
from map_reduce.system.files import open_descriptor, write_at

SOURCES = "sources"
"""Name of the file that holds all fetched sources of a reduce attempt."""


class LostSource(MapReduceError):
    """A map output cannot be fetched from the node that should have it."""

    def __init__(self, source: Source, cause: MapReduceError) -> None:
        super().__init__(str(cause))
        self.source = source


class _SourceTimedOut(LostSource):
    """A map output cannot be fetched because the request to its node timed out."""


class ShuffleClient:
    """Fetches map outputs for the attempts of one node. Thread-safe.

    Args:
        links: the links to other nodes. The caller closes them.
        wanted: returns whether an attempt is still needed.
        now_s: returns the monotonic time in seconds.
    """

    def __init__(
        self,
        peers: Peers,
        store: BlockStore,
        links: ShuffleLinks,
        wanted: Callable[[StartAttempt], bool],
        now_s: Callable[[], float],
    ) -> None:
        self._peers = peers
        self._store = store
        self._links = links
        self._wanted = wanted
        self._now_s = now_s
        self._lock = threading.Lock()
        self._fetches: set[_ShuffleFetch] = set()
        self._closed = False

    def fetch(
        self, order: StartAttempt, work: ReduceWork, make_folder: Callable[[], Path]
    ) -> tuple[LocalSource, ...]:
        """Fetch a reduce task's sources, and return their local file ranges in the same order.

        Args:
            make_folder: creates the folder for the fetched data, and is only called if there is
                any. All data goes into one file, because creating many files is slow.

        Raises:
            LostSource: a source cannot be fetched.
            Refused: the attempt is no longer needed.
            OSError: the file cannot be written.
        """
        local: dict[int, LocalSource] = {}
        small: dict[int, bytes] = {}
        elsewhere: list[int] = []
        for number, source in enumerate(work.sources):
            if source.node != self._peers.member.address:
                elsewhere.append(number)
            elif (data := self._store.bytes_in_memory(source.name)) is not None:
                small[number] = data[source.offset : source.offset + source.length_bytes]
                if len(small[number]) < source.length_bytes:
                    raise LostSource(source, _missing_block(source))
            elif (path := self._store.path_of(source.name)) is not None:
                local[number] = LocalSource(path, source.offset, source.length_bytes)
            else:
                raise LostSource(source, _missing_block(source))
        local |= link_local_sources(self._peers, work, elsewhere, make_folder)
        elsewhere = [number for number in elsewhere if number not in local]
        if small or elsewhere:
            path = make_folder() / SOURCES
            offset = 0
            # Use a buffered file, which raises an error instead of writing only part of the data.
            with open(path, "wb") as file:
                for number, data in small.items():
                    file.write(data)
                    local[number] = LocalSource(path, offset, len(data))
                    offset += len(data)
            plan = FetchPlan(work, elsewhere, self._peers.member.address, offset)
            self._fetch_remote(_ShuffleFetch(order, plan, path, self._now_s()))
            for number, offset in plan.places.items():
                local[number] = LocalSource(path, offset, work.rows[number][3])
        return tuple(local[number] for number in range(len(work.rows)))

    def stop(self, is_selected: Callable[[AttemptId], bool]) -> None:
        """Abort the fetches of the attempts for which ``is_selected`` returns true."""
        with self._lock:
            stopped = [fetch for fetch in self._fetches if is_selected(fetch.order.attempt)]
        for fetch in stopped:
            fetch.fail(Refused("the attempt was cancelled"))

    def close(self) -> None:
        """Abort all fetches and reject new ones, without waiting for requests in flight."""
        self._closed = True
        self.stop(lambda attempt: True)

    def _fetch_remote(self, fetch: _ShuffleFetch) -> None:
        plan = fetch.plan
        if not plan.left_bytes:
            return
        with self._lock:
            closed = self._closed
            self._fetches.add(fetch)
        try:
            # Check only after the fetch is registered, so that a concurrent stop() cannot be
            # missed.
            if closed or not self._wanted(fetch.order):
                raise Refused("the attempt was cancelled")
            for node in plan.nodes:
                concurrency = min(IN_FLIGHT_MAX, plan.runs(node, self._links.bytes_max(node)))
                for _ in range(concurrency):
                    self._links.run(node, partial(self._fetch_run, fetch, node))
            fetch.wait()
        finally:
            with self._lock:
                self._fetches.discard(fetch)

    def _fetch_run(self, fetch: _ShuffleFetch, node: Address) -> bool:
        """Fetch the next byte range from a node, and return whether to fetch another."""
        try:
            run = fetch.take(node, self._links.bytes_max(node))
            if run is None:
                return False
            begun_s = self._now_s()
            try:
                data = self._request_run(fetch.plan, run)
            except _SourceTimedOut as silent:
                self._fail_waiting_fetches(silent, node, begun_s)
                raise
            if data is None:
                fetch.put_back(run)
            else:
                fetch.write(run, data)
        except Exception as error:  # noqa: BLE001
            # Every error must fail the fetch, because the attempt's thread is waiting for it.
            fetch.fail(error)
            return False
        return True

    def _request_run(self, plan: FetchPlan, run: FetchRequest) -> bytes | None:
        """Send a fetch request. Return its data, or None if it must be retried in smaller parts.

        Raises:
            LostSource: a requested source is missing, or the node is unreachable.
        """
        length_bytes = run.length_bytes
        begun_s = self._now_s()
        try:
            reply = self._peers.request(
                run.node,
                plan.message_for(run),
                Ranges,
                NoBlock,
                timeout_s=timeout_s(length_bytes) + self._peers.allowance_s,
            )
            if isinstance(reply, NoBlock):
                lost = plan.find_source_by_name(run, reply.name)
                raise LostSource(lost, _missing_block(lost))
            if len(reply.data) != length_bytes:
                raise ProtocolError(
                    f"{run.node} sent {len(reply.data)} bytes of map outputs, expected "
                    f"{length_bytes}"
                )
        except LostSource:
            raise
        except MapReduceError as error:
            silent = isinstance(error, Unreachable)
            gone = isinstance(error, NotListening | NotTrusted)
            if silent and not gone and self._links.failed(run.node, length_bytes):
                return None
            kind = _SourceTimedOut if silent and not gone else LostSource
            raise kind(plan.source(run.parts[0].number), error) from error
        self._links.record_response(run.node, length_bytes, self._now_s() - begun_s)
        return reply.data

    def _fail_waiting_fetches(self, silent: _SourceTimedOut, node: Address, begun_s: float) -> None:
        """After a request to a node has timed out, fail the fetches that were queued behind it.

        Otherwise each of them would run into the same timeout, one after another.
        """
        with self._lock:
            waiting = [fetch for fetch in self._fetches if fetch.since_s <= begun_s]
        for fetch in waiting:
            fetch.abort_if_waiting_for_node(node, silent)


class _ShuffleFetch:
    """One attempt's fetch of remote sources, which runs until all are complete or one fails."""

    def __init__(self, order: StartAttempt, plan: FetchPlan, path: Path, since_s: float) -> None:
        self.order = order
        self.plan = plan
        self.since_s = since_s
        self._path = path
        self._lock = threading.Lock()
        self._over = threading.Event()
        self._error: Exception | None = None

    def take(self, node: Address, bytes_max: int) -> FetchRequest | None:
        """Return the next request to send to the node, or None if there is none."""
        with self._lock:
            return None if self._over.is_set() else self.plan.take(node, bytes_max)

    def put_back(self, run: FetchRequest) -> None:
        with self._lock:
            self.plan.put_back(run)

    def write(self, run: FetchRequest, data: bytes) -> None:
        """Write the data of a response to the attempt's file.

        The file is opened for each write, and only while the attempt is waiting. This way no file
        is left open, and nothing is written to a file that meanwhile belongs to another attempt.
        """
        if self._over.is_set():
            return
        view = memoryview(data)
        offset = run.at
        descriptor = open_descriptor(self._path, os.O_WRONLY)
        try:
            while view:
                written = write_at(descriptor, view, offset)
                view = view[written:]
                offset += written
        finally:
            os.close(descriptor)
        with self._lock:
            self.plan.mark_received(run)
            if not self.plan.left_bytes:
                self._over.set()

    def fail(self, error: Exception) -> None:
        """Abort the fetch with an error. Only the first error is kept."""
        with self._lock:
            if not self._over.is_set():
                self._error = error
                self._over.set()

    def abort_if_waiting_for_node(self, node: Address, cause: LostSource) -> None:
        """Abort the fetch if it still has data to request from this node."""
        run = self.take(node, 1) if node in self.plan.nodes else None
        if run is not None:
            self.fail(LostSource(self.plan.source(run.parts[0].number), cause))

    def wait(self) -> None:
        """Wait until all data has been written, or raise the error that aborted the fetch."""
        self._over.wait()
        if self._error is not None:
            raise self._error


def _missing_block(source: Source) -> BlockMissingError:
    return BlockMissingError(
        f"{source.node} does not have block {source.name}, or only a part of it"
    )
