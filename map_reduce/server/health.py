"""Detects a node's health problems, and reports them to operators.

A problem can concern the node itself, its data or its cluster. The node includes its problems in
its status. It also logs a problem once it has lasted for a few seconds, once a day while it
persists, and when it is resolved.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.repair import BlockRepair
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.transport.roles import WARN_DAYS
from map_reduce.dht.transport.threads import PeriodicThread
from map_reduce.messages import HealthProblem, MissingNode
from map_reduce.messages.identifiers import Address
from map_reduce.server.node_count import NodeCount, NodeCounter
from map_reduce.util.hints import current_cluster_origin

log = logging.getLogger(__name__)
INTERVAL_S = 2.0

LOG_AFTER_S = 10.0
"""How long a problem must last before it is logged. A restarting node is back within this time."""

PROBES_MAX = 2
"""Maximum number of missing nodes to probe per health check."""

STUCK_AFTER_S = 60.0
"""Duration after which a step of a periodic thread counts as stuck.

A step takes only seconds, even if the node is busy and its peers are unresponsive.
"""

LOG_AGAIN_S = 24 * 3600.0
DAY_S = 86400.0

HINTS = {
    "records": "free space on full disks, and start the nodes that are missing; if they are lost "
    "permanently, delete the jobs that wait for them with map-reduce release ID",
    "copies": "free space on full disks, and start the nodes that are missing",
    "disk": "map-reduce jobs lists all jobs; map-reduce release ID deletes one with its data",
    "nodes": "start missing nodes, with map-reduce up or with --join and the address of a running "
    "node; restart frozen ones; if they will not return, run map-reduce ring --accept",
    "certificates": "run map-reduce certs renew, and replace the old files with the files that it "
    "lists; if map-reduce up set up the cluster, run that again instead",
}
"""The suggested fix for each problem category. Ring problems include a fix in their own text."""

SLURM_HINT = (
    "a Slurm job cannot replace a host, so it continues with the others; if it fails, resubmit it"
)


def hint_for_problem(word: str) -> str:
    """Return the suggested fix for a problem category, which must be a key of :data:`HINTS`."""
    is_about_lost_hosts = word in ("nodes", "records", "copies")
    return (
        SLURM_HINT if is_about_lost_hosts and current_cluster_origin() == "slurm" else HINTS[word]
    )


class Probe(NamedTuple):
    """The result of probing a missing node. :class:`MissingNode` describes the fields."""

    is_frozen: bool = False
    distrust: str = ""


class NodeHealth:
    """Checks a node for problems, and logs when they appear and when they are resolved.

    Args:
        cut_off_message: see :class:`~map_reduce.dht.ring.service.RingService`.
        expires_at_s: returns when the node's certificates expire, as Unix time, or None if it has
            none.
        now_s: returns the monotonic time in seconds.
        loops: the node's periodic threads, which are checked for being stuck.
        probe: pings a missing node.
    """

    def __init__(
        self,
        *,
        own: LocalReplica,
        repair: BlockRepair,
        room: DiskSpaceMonitor,
        node_counter: NodeCounter,
        cut_off_message: Callable[[], str],
        expires_at_s: Callable[[], float | None],
        now_s: Callable[[], float],
        loops: Sequence[PeriodicThread] = (),
        probe: Callable[[Address], Probe] = lambda address: Probe(),
    ) -> None:
        self._own = own
        self._repair = repair
        self._disk_monitor = room
        self._node_counter = node_counter
        self._cut_off_message = cut_off_message
        self._expires_at_s = expires_at_s
        self._now_s = now_s
        self._loops = loops
        self._probe = probe
        self._probes: dict[Address, Probe] = {}
        self._probe_index = 0
        self._next_s: dict[str, float] = {}  # problem category -> time of its next log message
        self._certificates_expired = False
        self._logged: set[str] = set()

    def problems(self) -> tuple[HealthProblem, ...]:
        """Return the node's current problems."""
        count = self._node_counter.count()
        missing = self._list_missing(count)
        texts = {
            "ring": self._check_loops() or self._cut_off_message(),
            "records": self._check_records(),
            "copies": self._repair.describe_delay(),
            "disk": self._disk_monitor.describe_shortage(),
            "nodes": _describe_count(count, missing),
            "certificates": self._check_certificates(),
        }
        return tuple(
            HealthProblem(word, text, missing if word == "nodes" else ())
            for word, text in texts.items()
            if text
        )

    def step(self) -> None:
        """Run one health check, and log new and resolved problems. Not thread-safe.

        If writing records has failed and the disk has free space again, this also rewrites them.
        """
        if self._own.failure and not self._disk_monitor.refusal():
            self._own.renew()
        self._probe_missing_nodes()
        now_s = self._now_s()
        problems = self.problems()
        if (
            expired := have_certificates_expired(self._expires_at_s())
        ) and not self._certificates_expired:
            # So far, only the upcoming expiry was logged. Treat the expiry as a new problem.
            self._next_s.pop("certificates", None)
        self._certificates_expired = expired
        for problem in problems:
            if now_s >= self._next_s.setdefault(problem.word, now_s + LOG_AFTER_S):
                self._next_s[problem.word] = now_s + LOG_AGAIN_S
                self._logged.add(problem.word)
                hint = f". To do: {hint_for_problem(problem.word)}" if problem.word in HINTS else ""
                log.warning("problem with %s: %s%s", problem.word, problem.text, hint)
        for word in self._next_s.keys() - {problem.word for problem in problems}:
            del self._next_s[word]
            if word in self._logged:
                self._logged.discard(word)
                log.warning("solved: problem with %s", word)

    def _check_loops(self) -> str:
        for loop in self._loops:
            if (for_s := loop.step_elapsed_s) > STUCK_AFTER_S:
                return f"the thread {loop.name} has been stuck for {for_s:.0f} s; restart this node"
        return ""

    def _check_records(self) -> str:
        failure = self._own.failure
        return f"this node cannot store records: {failure}" if failure else ""

    def _probe_missing_nodes(self) -> None:
        """Ping a few missing nodes to find out whether they are still running.

        The suggested fix depends on the result.
        """
        count = self._node_counter.count()
        missing = [address for address in count.missing if address not in count.addresses]
        probes = {address: self._probes.get(address, Probe()) for address in missing}
        for _ in missing[:PROBES_MAX]:
            self._probe_index += 1
            address = missing[self._probe_index % len(missing)]
            probes[address] = self._probe(address)
        self._probes = probes

    def _list_missing(self, count: NodeCount) -> tuple[MissingNode, ...]:
        missing = []
        for address, since_s in zip(count.missing, count.since_s, strict=True):
            is_frozen, distrust = self._probes.get(address, Probe())
            is_taken = address in count.addresses
            missing.append(MissingNode(address, since_s, is_frozen, is_taken, distrust))
        return tuple(missing)

    def _check_certificates(self) -> str:
        expires_at_s = self._expires_at_s()
        if expires_at_s is None or (days := (expires_at_s - time.time()) / DAY_S) >= WARN_DAYS:
            return ""
        return f"the certificates {'expire' if days >= 0 else 'expired'} {format_days(days)}"


def _describe_count(count: NodeCount, missing: Sequence[MissingNode]) -> str:
    if not 0 < count.here < count.wanted:
        return ""
    text = f"{count.here} of {count.wanted} nodes are in the ring"
    frozen = [str(node.address) for node in missing if node.is_frozen]
    untrusted = [str(node.address) for node in missing if node.distrust]
    gone = [
        f"the node that was at {node.address}" if node.is_address_taken else str(node.address)
        for node in missing
        if not (node.is_frozen or node.distrust)
    ]
    groups = {"missing": gone, "frozen or overloaded": frozen, "no valid certificates": untrusted}
    named = [f"{label}: {', '.join(nodes)}" for label, nodes in groups.items() if nodes]
    return "; ".join([text, *named])


def have_certificates_expired(expires_at_s: float | None) -> bool:
    """Return whether the node's certificates have expired, so that nobody can connect to it."""
    return expires_at_s is not None and expires_at_s <= time.time()


def format_days(days: float) -> str:
    """Format a number of days as a relative time, such as ``in 3 days`` or ``5 hours ago``."""
    amount, unit = (abs(days), "day") if abs(days) >= 1 else (abs(days) * 24, "hour")
    span = f"{amount:.0f} {unit}{'' if round(amount) == 1 else 's'}"
    if not round(amount):
        span = "less than an hour"
    return f"in {span}" if days >= 0 else f"{span} ago"
