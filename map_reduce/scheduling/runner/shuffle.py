"""Fetches map outputs for the attempts that reduce them.

Map outputs of this node are read from its own files or memory. Those of other nodes on the same
machine are read in place (``same_machine.py``). All others come over the network, as
:class:`FetchPlan` plans it:

    attempt's thread ── plan ──▶ requests over links, side by side ──▶ other nodes' map outputs
          waits  ◀── complete, or lost ──  their threads write into the attempt's file

- **One limit for the node.** Up to three requests are under way to each other node, for all
  attempts together, or fewer if they take long. The total is limited too (``peer_limits.py``).
- **Fairness.** An attempt has one or a few places in the queue for each node that it needs, and
  goes to the end of the queue with each request. So attempts share links evenly.
- **Waiting.** Attempts' threads wait for the links' threads, which wait only for other nodes,
  with a deadline. An attempt that has failed or is no longer wanted sends no more requests, and
  its thread stops waiting even if requests are under way: their answers are dropped.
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
"""The name of the file with all fetched sources of an attempt."""


class LostSource(MapReduceError):
    """A map output cannot be fetched from the node that should have it."""

    def __init__(self, source: Source, cause: MapReduceError) -> None:
        super().__init__(str(cause))
        self.source = source


class _SilentSource(LostSource):
    """A map output cannot be fetched because its node has not answered for long."""


class ShuffleClient:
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
        """Fetch the work's sources. Returns their places in local files, in the work's order.

        Args:
            make_folder: creates the folder for one file with all fetched data, since creating many
                files is slow. Called only if there is such data.

        Raises:
            LostSource: a source cannot be fetched.
            Refused: the attempt is no longer wanted.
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
            at = 0
            with open(path, "wb") as file:  # buffered, so that a short write raises an error
                for number, data in small.items():
                    file.write(data)
                    local[number] = LocalSource(path, at, len(data))
                    at += len(data)
            plan = FetchPlan(work, elsewhere, self._peers.member.address, at)
            self._fetch_remote(_ShuffleFetch(order, plan, path, self._now_s()))
            for number, at in plan.places.items():
                local[number] = LocalSource(path, at, work.rows[number][3])
        return tuple(local[number] for number in range(len(work.rows)))

    def stop(self, is_selected: Callable[[AttemptId], bool]) -> None:
        """Stop fetching for some attempts, which are no longer wanted."""
        with self._lock:
            stopped = [fetch for fetch in self._fetches if is_selected(fetch.order.attempt)]
        for fetch in stopped:
            fetch.fail(Refused("the attempt was cancelled"))

    def close(self) -> None:
        """Stop all fetching and refuse later requests. Does not wait for requests under way."""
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
            if closed or not self._wanted(fetch.order):  # from here on stop() finds it
                raise Refused("the attempt was cancelled")
            for node in plan.nodes:
                places = min(IN_FLIGHT_MAX, plan.runs(node, self._links.bytes_max(node)))
                for _ in range(places):
                    self._links.run(node, partial(self._fetch_run, fetch, node))
            fetch.wait()
        finally:
            with self._lock:
                self._fetches.discard(fetch)

    def _fetch_run(self, fetch: _ShuffleFetch, node: Address) -> bool:
        """Fetch one run. Returns whether to fetch another."""
        try:
            run = fetch.take(node, self._links.bytes_max(node))
            if run is None:
                return False
            begun_s = self._now_s()
            try:
                data = self._request_run(fetch.plan, run)
            except _SilentSource as silent:
                self._fail_waiting_fetches(silent, node, begun_s)
                raise
            if data is None:
                fetch.put_back(run)
            else:
                fetch.write(run, data)
        except Exception as error:  # noqa: BLE001  # the attempt's thread waits
            fetch.fail(error)
            return False
        return True

    def _request_run(self, plan: FetchPlan, run: FetchRequest) -> bytes | None:
        """Request a run. Returns its bytes, or None if it must be requested again in smaller runs.

        Raises:
            LostSource: a source in the run, or the node, cannot be reached.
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
                lost = plan.source_named(run, reply.name)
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
            kind = _SilentSource if silent and not gone else LostSource
            raise kind(plan.source(run.parts[0].number), error) from error
        self._links.note_answer(run.node, length_bytes, self._now_s() - begun_s)
        return reply.data

    def _fail_waiting_fetches(self, silent: _SilentSource, node: Address, begun_s: float) -> None:
        """Also fail the attempts that have waited in the silent node's queue since the request
        began. Otherwise each would find out in turn, after the same wait."""
        with self._lock:
            waiting = [fetch for fetch in self._fetches if fetch.since_s <= begun_s]
        for fetch in waiting:
            fetch.fail_waiting_for(node, silent)


class _ShuffleFetch:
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

    def write(self, run: FetchRequest, data: bytes) -> None:
        """Write a run's bytes.

        The file is opened for each write, and only while the attempt waits. So no file stays open
        afterwards, and nothing is written to a file that belongs to another attempt by then.
        """
        if self._over.is_set():
            return
        view = memoryview(data)
        at = run.at
        descriptor = open_descriptor(self._path, os.O_WRONLY)
        try:
            while view:
                written = write_at(descriptor, view, at)
                view, at = view[written:], at + written
        finally:
            os.close(descriptor)
        with self._lock:
            self.plan.arrived(run)
            if not self.plan.left_bytes:
                self._over.set()

    def fail(self, error: Exception) -> None:
        """End the fetch, as a source is lost or not wanted. Only the first reason counts."""
        with self._lock:
            if not self._over.is_set():
                self._error = error
                self._over.set()

    def fail_waiting_for(self, node: Address, cause: LostSource) -> None:
        """Fail if something still has to be requested from this node."""
        run = self.take(node, 1) if node in self.plan.nodes else None
        if run is not None:
            self.fail(LostSource(self.plan.source(run.parts[0].number), cause))

    def wait(self) -> None:
        """Return when everything is there. Raises the reason if fetching has failed."""
        self._over.wait()
        if self._error is not None:
            raise self._error


def _missing_block(source: Source) -> BlockMissingError:
    return BlockMissingError(
        f"{source.node} does not have block {source.name}, or only a part of it"
    )
