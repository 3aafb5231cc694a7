"""Defines :class:`Session`, a client's connection to a cluster.

The cluster either runs in other processes (:func:`connect`), or is a single embedded node in this
process (:func:`map_reduce.session.embedded.embed`). The embedded node runs the same code, but the
client calls its handler directly.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import fields
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from map_reduce._version import PYTHON
from map_reduce.dht.transport import Ask, Posted, Transport
from map_reduce.dht.transport.clock import MonotonicClock
from map_reduce.dht.transport.deadlines import ResponseTimeExtension
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    NoNodeError,
    NotListening,
    NotTrusted,
    Unreachable,
)
from map_reduce.messages import (
    Cluster,
    Done,
    GetNode,
    LoopCapacity,
    Message,
    NodeStatus,
    Ping,
    Pong,
)
from map_reduce.messages.identifiers import Address, Identifier, Member, distance
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, SLOW_S_MAX
from map_reduce.server.configs import ClusterConfig
from map_reduce.session.waiter import ChangeWaiter
from map_reduce.system import reject_on_windows, require_module

# Importing these modules at run time would double what a cluster's client has to import.
if TYPE_CHECKING:
    from map_reduce.cache.ring_requests import CacheRequests
    from map_reduce.cache.store import CacheStore, ManagedStore
    from map_reduce.dht.blocks.service import RingBlocks
    from map_reduce.dht.records.service import Records
    from map_reduce.messages import WrittenLine
    from map_reduce.scheduling.master.change_notifier import ChangeListeners
    from map_reduce.server.discovery import ClusterLocation
    from map_reduce.server.script_node import ScriptNode
    from map_reduce.session.claims import Claim
    from map_reduce.session.uploads import Uploads
    from map_reduce.workers.inline import InlinePool

log = logging.getLogger(__name__)

DEFERRING_SLOTS_MAX = 4
"""Maximum number of workers that might each import pandas to write tables."""

DEFERRING_TIMEOUT_S_MIN = 300
"""Minimum timeout for those workers, because the import counts toward a record's time."""

T = TypeVar("T")

MEMBERS_VALID_S = 0.01
"""How long the member list is cached. This value is multiplied by the number of members.

Refreshing the list of a large ring takes a request to every sixteenth node.
"""

CAPACITY_VALID_S = 1.0
"""How long the nodes' slot counts are cached.

Small jobs often run back to back, and querying every node takes longer than submitting a job.
"""

MEMBERS_REFRESH_S_MIN, MEMBERS_REFRESH_S_MAX = 1.0, 60.0
"""Maximum age of the member list while a client waits for a job.

The first limit applies if the list has fewer than ``FEW_MEMBERS`` members, and the second
otherwise.
"""

FEW_MEMBERS = 3
"""Ring size below which the member list is refreshed more often.

In such a small ring, all known members could leave between two refreshes.
"""

UNRESPONSIVE_AFTER_S = 5.0
"""How long a node can take to respond before it is reported to the user as unresponsive."""

LATE_READ_S = 0.05
"""Minimum time allowed for reading the deferred response to a posted request."""

RECENT_S = 10.0
"""Maximum age of the member list with which a loop starts. The loop refreshes it soon after."""

LISTED_MAX = 64
"""Maximum ring size for which blocks are located in the cached member list, without a lookup."""


class OpenLoop(Protocol):
    """A running loop of this script, which is closed together with its session."""

    is_closing: bool

    @property
    def has_calls(self) -> bool:
        """Whether the loop is still open and has queued or running calls."""

    def close(self) -> None:
        """Cancel the loop, unless it has already finished."""

    def wait(self) -> None:
        """After :meth:`close`, wait until the nodes know that the loop has finished."""


class Session:
    """A client's thread-safe connection to a cluster's nodes, blocks and records.

    Args:
        entries: the addresses at which lookups start.
        node: the embedded node, if any. Its block and record stores are used instead of client
            stores.
        remote: whether the embedded node's workers run on other machines or as other users.
        python: the minor version of Python that the nodes run.
    """

    def __init__(
        self,
        *,
        peers: Peers,
        entries: Sequence[Address],
        cluster: ClusterConfig,
        cluster_id: str,
        closers: Sequence[Callable[[], None]],
        node: ScriptNode | None = None,
        remote: bool = False,
        python: str = PYTHON,
    ) -> None:
        self.peers = peers
        self.python = python
        self.flags = ""
        """The command-line flags that select this cluster; see :func:`format_cluster_flags`."""
        self.is_tunnelled = False
        """Whether the session goes through ssh, so loopback addresses refer to another machine."""
        self.compresses = False
        """Whether input blocks are compressed."""
        self.inline: InlinePool | None = None
        """The inline pool, or None outside inline mode. Waiting threads must run its attempts."""
        self.reads_tables = False
        self._has_deferred_pandas = False
        self.is_quiet = False
        self.can_pass_options = True
        """False for the command line and mrjob, whose users cannot pass ``Options``."""
        # Unreported findings about input files. They are included in the next notice to the user.
        self.unreported_findings: dict[str, str] = {}
        self.notices: set[str] = set()
        """The notices about files and problems that the user has already seen.

        No notices are shown if ``is_quiet`` is set.
        """
        self.plain_loops: set[str] = set()
        """The ids of the loops whose printed lines are treated as the script's own output."""
        self._has_warned_of_slow_nodes = False
        self.certificate_name = ""
        """The name in this client's certificate, if it has one."""
        self.cluster_id = cluster_id
        self.cluster = cluster
        self._entries = tuple(entries)
        self.last_members: tuple[Member, ...] = ()
        self._surveyed_s = self._survey_expires_s = self._survey_failed_s = -math.inf
        self._survey_error = ""
        self._survey_lock = threading.Lock()
        self.unhealthy_nodes: dict[Member, NodeStatus] = {}
        """The nodes that reported problems in the most recent capacity query."""
        self.dead_nodes: dict[Member, ClusterError] = {}
        """The members that refused the connection in the latest capacity query, with the error.

        Slow members are not included, because they might just be busy.
        """
        self._capacity: tuple[int, dict[Member, float]] = 0, {}
        self._capacity_expires_s = -math.inf
        # The ExitStack runs each closer exactly once, even if another closer fails.
        self._closers = ExitStack()
        for closer in closers:
            self._closers.callback(closer)
        if node is None:
            self.blocks, self.records = self._open_client_stores()
        self.open_jobs: dict[str, str] = {}
        """The names of this script's open jobs, by id. Finished and released jobs are removed."""
        self.loops: set[OpenLoop] = set()
        """This script's loops that the nodes still consider to be running."""
        self.claims: dict[str, Claim] = {}
        """The claims on this script's unfinished cached jobs, by job id."""
        self.loop_capacities: dict[Member, LoopCapacity] = {}
        """The slot and GPU counts that each node reported most recently."""
        self.slot_memory_bytes = 0
        """The memory limit of one of an engine's slots, or 0 if it is unknown."""
        self._lock = threading.Lock()
        self._unread: list[tuple[Posted, Callable[[], object]]] = []
        self._closers.callback(self.flush)
        self._closers.callback(self._close_loops)
        self._node = node
        self._remote = remote
        self._owner_pid = os.getpid()
        self._closed = False

    @cached_property
    def blocks(self) -> RingBlocks:
        assert self._node is not None
        return self._node.whole.blocks

    @cached_property
    def records(self) -> Records:
        assert self._node is not None
        return self._node.whole.records

    @cached_property
    def uploads(self) -> Uploads:
        """The uploader for sending large data to an external cluster."""
        # Imported lazily, because small jobs do not need it.
        from map_reduce.session.uploads import Uploads

        uploads = Uploads(self.peers, self.blocks)
        self._closers.callback(uploads.close)
        return uploads

    @property
    def changes(self) -> ChangeListeners:
        """The listeners for changes to the embedded node's jobs and loops."""
        assert self._node is not None
        return self._node.lending.changes

    @property
    def has_recent_members(self) -> bool:
        return time.monotonic() < self._surveyed_s + RECENT_S

    @property
    def long_timeout_peers(self) -> Peers:
        """Peers with a longer timeout, so that reports do not show a busy node as unresponsive.

        A node of another cluster at a former member's address does count as unresponsive.
        """
        timeout_s = max(UNRESPONSIVE_AFTER_S, self.peers.timeout_s)
        return self.peers.for_cluster(self.cluster_id).with_timeout(timeout_s)

    @property
    def entries(self) -> tuple[Address, ...]:
        """The addresses of the nodes that this client knows."""
        return self._entries

    @property
    def uses_engine(self) -> bool:
        """Whether tasks run on the workers of an engine, such as Dask."""
        return bool(self._remote)

    @property
    def is_private(self) -> bool:
        """Whether jobs run only on this machine, in processes of this user."""
        is_foreign = self._remote or (self._node is not None and self._node.config.worker_user)
        return self._node is not None and not is_foreign

    @property
    def cache(self) -> CacheStore:
        """The cache that this cluster's jobs use.

        Accessing it waits until all finished loops have stored their call results.

        Raises:
            ConfigError: the workers belong to an external engine.
        """
        if self._remote:
            raise ConfigError(
                "the cache needs an embedded node or a ring, but this job would run on Dask, Ray, "
                "Spark or an executor. Remove Options(cache=...), or run the job without that "
                "engine: in this script, or on a ring (`map-reduce cluster`)"
            )
        self._await_closing_loops()
        return self.ring_cache if self._node is None else self._node.whole.cache

    @cached_property
    def ring_cache(self) -> ManagedStore:
        """The cache store of an external cluster."""
        # Imported lazily, because few jobs use the cache.
        from map_reduce.server.cache import open_ring_cache, open_shared_cache

        if self.cluster.shared_cache_folder:
            return open_shared_cache(self.cluster.shared_cache_folder)
        return open_ring_cache(
            self.cache_requests,
            self.peers,
            self.locate_cached,
            self.blocks,
            replicas=self.cluster.replicas,
        )

    @cached_property
    def cache_requests(self) -> CacheRequests:
        """The sender of cache requests to the nodes of an external cluster."""
        from map_reduce.cache.ring_requests import CacheRequests

        requests = CacheRequests(self.peers, self.recent_members)
        self._closers.callback(requests.close)
        return requests

    def _open_client_stores(self) -> tuple[RingBlocks, Records]:
        # These are imported lazily, because a loop on an embedded node needs none of them.
        import random
        import secrets

        from map_reduce.dht.blocks.service import RingBlocks
        from map_reduce.dht.records.service import Records

        # A client needs a unique incarnation number too. Nodes derive theirs from the clock.
        incarnation = secrets.randbits(63)
        records = Records(
            peers=self.peers,
            clock=MonotonicClock(),
            me=Member(Address("a client", 0), incarnation),
            locate=self.locate,
            members_max=self.cluster.replicas,
            timeout_s=self.cluster.request_timeout_s,
            rng=random.Random(),
            ring_members=self.members,
        )
        self._closers.callback(records.close)
        blocks = RingBlocks(self.peers, self.locate_cached, replicas=self.cluster.replicas)
        self._closers.callback(blocks.close)
        return blocks, records

    def with_retries(self, call: Callable[[], T], *, outlasts_overload: bool = True) -> T:
        """Return ``call()``, retrying with growing timeouts while nodes do not respond.

        Unresponsive nodes might just be busy. If the nodes are gone, the error is raised
        immediately.

        Raises:
            Unreachable: the nodes did not respond for 30 seconds, or for 10 minutes if they accept
                connections and ``outlasts_overload`` is true.
        """
        start_s = time.monotonic()
        while True:
            silences = self.peers.silences
            try:
                return call()
            except Unreachable as error:
                waited_s = time.monotonic() - start_s
                if silences == self.peers.silences or not self.is_open:
                    raise
                keep_waiting = outlasts_overload and self.waits_for_slow_nodes(start_s)
                if not keep_waiting and waited_s >= CLUSTER_SILENT_S:
                    raise Unreachable(
                        f"the cluster has not answered for {waited_s:.0f} s: {error}. Its nodes "
                        "are frozen, cut off or overloaded; `map-reduce ring` shows which of them "
                        "answer"
                    ) from error

    def waits_for_slow_nodes(self, start_s: float) -> bool:
        """Return whether to extend a wait that started at ``start_s``, because nodes are slow.

        Slow nodes accept connections, but respond late or not at all. After a while, the user is
        warned.
        """
        now_s = time.monotonic()
        seen_s = max(self.peers.overdue_at_s, self.peers.slow_reply_at_s)
        are_slow = seen_s > max(start_s, now_s - CLUSTER_SILENT_S)
        if not are_slow or now_s - start_s >= SLOW_S_MAX:
            return False
        if now_s - start_s > UNRESPONSIVE_AFTER_S:
            self.warn_of_slow_nodes()
        return True

    def warn_of_slow_nodes(self, warn: Callable[[str], None] = log.warning) -> None:
        """Warn the user, once per session, that the script is waiting for slow nodes."""
        with self._lock:
            already_warned = self._has_warned_of_slow_nodes
            self._has_warned_of_slow_nodes = True
        if not already_warned:
            # The local end of an ssh tunnel accepts connections even if the remote host is down.
            off = " Through ssh, a machine that is off looks the same." if self.is_tunnelled else ""
            warn(
                "nodes of the cluster are slow: they accept connections, but do not answer in "
                f"time. Their machines may be overloaded, or their processes stopped.{off} This "
                "script keeps waiting; `map-reduce ring` shows which nodes answer"
            )

    def locate(self, target: Identifier) -> tuple[Member, ...]:
        """Return the owner of a position on the ring, and its successors. Raises Unreachable.

        The known node closest to the position is queried first, and unresponsive nodes last. If all
        nodes are known, such as after :meth:`members`, the lookup takes one request.
        """
        from map_reduce.dht.ring.lookup import lookup

        def rank(entry: Address) -> tuple[bool, int]:
            return self.peers.is_silent(entry), distance(target, entry.identifier)

        likeliest = sorted(self._entries, key=rank)
        return perform(lookup(target, likeliest), self.peers.ask)

    def locate_cached(self, place: Identifier) -> tuple[Member, ...]:
        """Like :meth:`locate`, but use the cached member list unless the ring is large.

        A slightly stale list is acceptable, because the ring later moves each block to the correct
        nodes.
        """
        if len(self.last_members) > LISTED_MAX:
            return self.locate(place)
        members = self.listed_members()
        return tuple(sorted(members, key=lambda member: distance(place, member.identifier)))

    def listed_members(self) -> tuple[Member, ...]:
        """Return the members from a cached list, which can be a second old. Raises Unreachable."""
        is_valid = time.monotonic() < self._surveyed_s + CAPACITY_VALID_S
        return self.last_members if is_valid else self.recent_members()

    def members(self) -> tuple[Member, ...]:
        """Survey the ring, and return all members in ring order. Raises Unreachable.

        Later lookups can start at any of these members.
        """
        from map_reduce.dht.ring.survey import successors_request, survey

        def try_request(peer: Address) -> Message | ClusterError:
            try:
                return self.peers.ask(successors_request(peer))
            except ClusterError as error:
                return error

        def execute(ask: Ask) -> Message:
            reply = replies.pop(ask.address, None)
            if isinstance(reply, ClusterError):
                raise reply
            return self.peers.ask(ask) if reply is None else reply

        # Surveying a small ring queries its first and last members, so query both concurrently.
        entries = self._entries
        ends = (entries[0], entries[-1]) if 1 < len(entries) <= self.cluster.successors else ()
        replies = dict(zip(ends, map_concurrently(try_request, ends), strict=True))
        members = perform(survey(entries), execute)
        self._entries = tuple(member.address for member in members)
        self.last_members = members
        self._surveyed_s = time.monotonic()
        self._survey_expires_s = self._surveyed_s + MEMBERS_VALID_S * len(members)
        return members

    def recent_members(self) -> tuple[Member, ...]:
        """Return the members, rate-limiting surveys for frequent callers. Raises Unreachable.

        In a ring of 1,000 nodes, the list can be ten seconds old.
        """
        asked_s = time.monotonic()
        # Concurrent callers wait here, and share the result or error of one survey.
        with self._survey_lock:
            if time.monotonic() < self._survey_expires_s:
                return self.last_members
            if asked_s < self._survey_failed_s:
                raise Unreachable(self._survey_error)
            try:
                return self.members()
            except Unreachable as error:
                self._survey_failed_s = time.monotonic()
                self._survey_error = str(error)
                raise

    def hold_s_max(self, waited_s: float) -> float:
        """Return the maximum long-poll time for a client that has waited ``waited_s`` for a job.

        After the poll, the client should call :meth:`refresh_members_if_stale`, as a new ring
        grows within seconds.
        """
        return max(MEMBERS_REFRESH_S_MIN, waited_s) if self._knows_few_members() else math.inf

    def refresh_members_if_stale(self) -> None:
        """Refresh the member list if it is stale.

        Otherwise, all nodes that a waiting client knows could leave, while its job continues on
        other nodes.
        """
        age_s = time.monotonic() - self._surveyed_s
        is_old = age_s > (
            MEMBERS_REFRESH_S_MIN if self._knows_few_members() else MEMBERS_REFRESH_S_MAX
        )
        if self._node is None and is_old and self._survey_lock.acquire(blocking=False):
            try:
                # If the cluster really is unreachable, the caller's next request will report that.
                with suppress(Unreachable):
                    self.members()
            finally:
                self._survey_lock.release()

    def _knows_few_members(self) -> bool:
        return len(self.last_members) < FEW_MEMBERS

    def count_slots(self) -> int:
        """Return the total number of slots, without forcing an embedded node to create its ring."""
        return self.capacity()[0] if self._node is None else self._node.workers.pool.slots

    def capacity(self) -> tuple[int, dict[Member, float]]:
        """Return the total number of slots, and roughly how many bytes each node owns.

        Both values can be a second old.
        """
        if time.monotonic() >= self._capacity_expires_s:
            self._refresh_capacity()
        return self._capacity

    def _refresh_capacity(self) -> None:
        """Refresh the member list and the nodes' capacities.

        Members rarely change, so the known members are queried concurrently with the survey.
        """
        known = self.last_members
        renew = partial(self.with_retries, self.members)
        if self.is_embedded or not known:
            self.query_capacities(renew())
            return
        # Reading the outstanding responses frees their connections for reuse.
        self._read_pending_responses()
        calls: list[Callable[[], object]] = [renew, partial(self.query_capacities, known)]
        try:
            map_concurrently(lambda call: call(), calls)
        except BaseException:
            self._capacity_expires_s = -math.inf
            raise
        # Query again if the members have changed, or if no node responded. The first query can fail
        # during an outage, because only the survey is retried.
        _, answered = self._capacity
        if not answered or {*self.last_members} != {*known}:
            self.query_capacities(self.last_members)

    def query_capacities(self, members: Sequence[Member]) -> None:
        """Query the members for their capacity and problems, and cache the results."""
        slots = 0
        stored_bytes: dict[Member, float] = {}
        unhealthy: dict[Member, NodeStatus] = {}
        dead: dict[Member, ClusterError] = {}
        for member, node in zip(members, map_concurrently(self.query_status, members), strict=True):
            if isinstance(node, ClusterError):
                log.info("node %s did not report its slots: %s", member, node)
                if isinstance(node, NotListening | NotTrusted):
                    dead[member] = node
                continue
            self.loop_capacities[member] = LoopCapacity(node.slots, node.gpus)
            if node.problems:
                unhealthy[member] = node
            slots += node.slots
            stored_bytes[member] = node.block_bytes
        copies = max(1, min(self.cluster.replicas, len(stored_bytes)))
        self._capacity = (
            max(1, slots),
            {member: size / copies for member, size in stored_bytes.items()},
        )
        self._capacity_expires_s = time.monotonic() + CAPACITY_VALID_S
        self.unhealthy_nodes = unhealthy
        self.dead_nodes = dead

    def query_status(self, member: Member) -> NodeStatus | ClusterError:
        """Return a node's status, or the error if the request fails."""
        try:
            return self.peers.request(member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            return error

    def defer_response(self, posted: Posted, retry: Callable[[], object]) -> None:
        """Register a posted request whose response will be read later.

        If the response is not ``Done``, ``retry`` is called to repeat the request.
        """
        self._read_pending_responses()
        with self._lock:
            self._unread.append((posted, retry))

    def flush(self) -> None:
        """Wait until the nodes have executed all posted requests. Call this before listing jobs."""
        self._await_closing_loops()
        self._read_pending_responses()

    def _await_closing_loops(self) -> None:
        for loop in [*self.loops]:
            if loop.is_closing:
                loop.wait()

    def _close_loops(self) -> None:
        for loop in [*self.loops]:
            loop.close()

    def _read_pending_responses(self) -> None:
        with self._lock:
            unread = self._unread
            self._unread = []
        for posted, retry in unread:
            posted.deadline = max(posted.deadline, time.monotonic() + LATE_READ_S)
            with suppress(ClusterError):
                try:
                    done = isinstance(self.peers.read(posted), Done)
                except ClusterError:
                    done = False
                if not done:
                    retry()

    @property
    def is_embedded(self) -> bool:
        """Whether the cluster is an embedded node, which runs and exits with this process."""
        return self._node is not None

    def expect_pipelines(self) -> None:
        """Import the pipeline modules for the embedded node's workers, in the background."""
        if self._node is not None:
            self._node.workers.pool.expect_pipelines()

    def expect_tables(self) -> None:
        """Preload pyarrow for the embedded node's workers, while the script is importing it too."""
        spawner = None if self._node is None else self._node.workers.spawner
        if spawner is not None and not self.reads_tables:
            self.reads_tables = True
            spawner.preload(["pyarrow"])

    def defer_pandas(self) -> bool:
        """Return whether a job that writes tables should start without preloading pandas.

        Plain columns do not need pandas. For other columns, each worker then imports it, which is
        acceptable for one job on a few workers without a memory limit or a short timeout.
        """
        if self._node is None or self._has_deferred_pandas:
            return False
        self._has_deferred_pandas = True
        has_few_slots = self._node.workers.pool.slots <= DEFERRING_SLOTS_MAX
        has_time = self.cluster.task_timeout_s_max >= DEFERRING_TIMEOUT_S_MIN
        return has_few_slots and has_time and not self._node.config.worker_memory_mb_max

    def expect_imports(self, imports: bytes) -> None:
        """Preload a job's packages for the embedded node's workers, while its input is split."""
        if self._node is not None and (spawner := self._node.workers.spawner):
            spawner.has_packages(imports)

    def expect_work(self, tasks: int | None = None) -> None:
        """Start the embedded node's workers early, while ``tasks`` tasks are being prepared.

        If ``tasks`` is None, one worker is started per slot.
        """
        if self._node is not None:
            self._node.workers.pool.expect(tasks)

    def listen(self, listener: Callable[[str, Sequence[WrittenLine]], None]) -> None:
        """Call ``listener`` with the job id and the printed lines whenever task output is received.

        An embedded node delivers all output. A cluster delivers only the output of ``plain_loops``.
        """
        self.show_lines = listener
        if self._node is not None:
            self._node.lending.printed.listener = listener

    @contextmanager
    def subscribed(self, name: str) -> Iterator[ChangeWaiter]:
        """Yield a :class:`ChangeWaiter` for the job or check called ``name``.

        An embedded node notifies the waiter directly. With an external cluster, the waiter
        long-polls.
        """
        if self._node is None:
            yield ChangeWaiter(threading.Event(), is_notified=False)
        elif (pool := self.inline) is None:
            with self.changes.subscribe(name) as event:
                yield ChangeWaiter(event, is_notified=True)
        else:
            with self.changes.subscribe(name) as event, pool.subscribe(name, event.set):
                yield ChangeWaiter(event, is_notified=True, work=partial(pool.run_next, name))

    @property
    def is_open(self) -> bool:
        return not self._closed and os.getpid() == self._owner_pid

    @property
    def is_closed(self) -> bool:
        return self._closed

    def check_usable(self) -> None:
        """Raise ClusterError if the session is closed, or was inherited by a forked process.

        This also recreates an embedded node's temporary folder, in case a cleanup has deleted it.
        """
        if os.getpid() != self._owner_pid:
            raise ClusterError(
                f"this connection to a cluster belongs to process {self._owner_pid}, and this "
                "process is a fork of it; create a new ServerInterface here"
            )
        if self._closed:
            raise ClusterError("this ServerInterface was closed; create a new one")
        if self._node is not None:
            try:
                self._node.workers.scratch.restore()
            except OSError as error:
                raise ClusterError(
                    f"the temporary folder cannot be restored: {error}; create a new "
                    "ServerInterface"
                ) from error

    def stop_calls(self) -> None:
        """Stop the embedded node's calls, and wait until their results have been stored."""
        if self._node is not None and os.getpid() == self._owner_pid:
            self._node.stop_calls()

    def end_claim(self, job_id: str) -> None:
        """Release the claim on a job, if there is one."""
        if (claim := self.claims.pop(job_id, None)) is not None:
            claim.drop()

    def add_close_callback(self, closer: Callable[[], None]) -> None:
        """Register a function to call on close, before any previously registered cleanup."""
        self._closers.callback(closer)

    def close(self) -> None:
        """Close the session. Does nothing if it is already closed, or in a forked process."""
        if os.getpid() == self._owner_pid:
            self._closed = True
            for job_id in self.claims.copy():
                self.end_claim(job_id)
            self._closers.close()

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def format_cluster_flags(address: str | None, certs: str | Path | None) -> str:
    """Return the ``map-reduce`` flags that select the same cluster, or "" if it was discovered."""
    flags = "" if address is None else f" --address {address}"
    if certs is not None:
        # Imported lazily, because it is rarely needed.
        import shlex

        flags += f" --certs {shlex.quote(str(certs))}"
    return flags


def connect_to_location(
    location: ClusterLocation,
    address: str | None,
    certs: str | Path | None,
    *,
    compression: int = 1,
    silent_s_max: float | None = None,
) -> Session:
    """Connect to the cluster at ``location``, which was discovered or resolved from ``address``.

    Args:
        compression: the value of ``MR_COMPRESSION``.
        silent_s_max: see :func:`contact_cluster`.

    Raises:
        NoNodeError: see :func:`connect`.
        ConfigError: the certificates cannot be used.
    """
    reject_on_windows(f"the cluster at {location.addresses[0]} ({location.source})")
    require_module("ssl", "a cluster")
    from map_reduce.dht.transport.credentials import Certificates
    from map_reduce.dht.transport.pyro import PyroTransport
    from map_reduce.server.discovery import certs_in_use
    from map_reduce.server.tokens import credentials
    from map_reduce.util.compression import should_compress
    from map_reduce.util.user_folders import CERTS_VARIABLE

    own_credentials = credentials(certs or location.certs_folder, location.token_file)
    tunnel = None
    if location.route is not None and isinstance(own_credentials, Certificates):
        from map_reduce.session.tunnel import Tunnel

        tunnel = Tunnel(location.route, location.addresses)
    transport = PyroTransport(own_credentials, packing=bool(compression), dialer=tunnel)
    try:
        login = None if tunnel is None else tunnel.open()
        if login is not None:
            transport.connect_ahead(location.addresses)
        session = connect(location.addresses, transport, silent_s_max)
    except BaseException as error:
        # Close the connections and threads even after Ctrl-C.
        transport.close()
        folder = None if certs or location.certs_folder else certs_in_use()
        if folder is None or not isinstance(error, NoNodeError) or CERTS_VARIABLE not in str(error):
            raise
        # The node probably belongs to the currently selected cluster, so retry with that cluster's
        # certificates.
        return connect_to_location(
            location, address, folder, compression=compression, silent_s_max=silent_s_max
        )
    session.flags = format_cluster_flags(address, certs)
    session.is_tunnelled = login is not None
    is_local = login is None and all(entry.is_loopback for entry in location.addresses)
    session.compresses = should_compress(compression, is_local=is_local)
    if isinstance(own_credentials, Certificates):
        session.certificate_name = own_credentials.loaded.own.name
    return session


def _upgrade_hint(protocol: int, addresses: Sequence[Address]) -> str:
    """Return a hint on upgrading the client or the nodes, whichever has the older protocol."""
    from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
    from map_reduce.server.discovery import find_origin
    from map_reduce.util.hints import UPGRADE_CLIENT, upgrade_nodes_hint

    if protocol > PROTOCOL_NUMBER:
        return f"To upgrade this machine, {UPGRADE_CLIENT}"
    return f"To upgrade the nodes, {upgrade_nodes_hint(find_origin(addresses), at_once=True)}"


def connect(
    addresses: Sequence[Address], transport: Transport, silent_s_max: float | None = None
) -> Session:
    """Connect to the cluster through the first of ``addresses`` that responds.

    The nodes can run a different version of Python. They handle all requests, but functions and
    results can only be exchanged between equal minor versions, so check ``Session.python`` before
    sending any.

    Raises:
        NoNodeError: see :func:`contact_cluster`. The message lists all addresses and their errors.
    """
    defaults = ClusterConfig()
    timeout_s = defaults.request_timeout_s
    peers = Peers(transport, timeout_s=timeout_s, deadlines=ResponseTimeExtension(timeout_s))
    try:
        from map_reduce.server.contact import contact_cluster

        address, reply = contact_cluster(peers, addresses, silent_s_max=silent_s_max)
    except NoNodeError as error:
        if error.other_protocol:
            error.args = (f"{error}. {_upgrade_hint(error.other_protocol, addresses)}",)
        # The message already explains the fix, and a hint to start the node would be misleading.
        if error.untrusted:
            raise
        raise NoNodeError(
            f"cannot reach any node: {error}. Start it; if it is frozen, restart it; or use "
            "another address"
        ) from None
    return Session(
        peers=peers,
        entries=[_canonical_address(peers, address)],
        cluster=_parse_settings(reply),
        cluster_id=reply.cluster_id,
        closers=[transport.close],
        python=reply.python,
    )


def _canonical_address(peers: Peers, address: Address) -> Address:
    """Return the address under which the ring knows a node, since the client might use an alias.

    If the node does not respond in time, ``address`` is returned unchanged.
    """
    from map_reduce.dht.transport.resolver import is_ip_address

    if is_ip_address(address.host):
        return address
    try:
        return peers.request(address, Ping(), Pong).member.address
    except ClusterError:
        return address


def _parse_settings(reply: Cluster) -> ClusterConfig:
    """Return the cluster's settings, ignoring any that this version does not know."""
    known = {field.name for field in fields(ClusterConfig)}
    settings: dict[str, Any] = {n: v for n, v in reply.settings.items() if n in known}
    return ClusterConfig(**settings)
