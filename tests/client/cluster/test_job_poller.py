"""Which nodes a client polls for a job's status, and when it uses long polling."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.errors import JobLostError, Unreachable
from map_reduce.messages import GetJob, JobStatus, Message, NoJob, Progress
from map_reduce.messages.identifiers import Address, Member
from map_reduce.session.cluster import Session

MASTER, OTHER, THIRD = (Member(Address("node", port), 1) for port in (1, 2, 3))
LINE = (MASTER, OTHER, THIRD)
HOLD_S = 9.0


class Ring:
    """A fake ring of three nodes that each report a master. Records the requests."""

    def __init__(self) -> None:
        self.says: dict[Address, Member | None] = {node.address: MASTER for node in LINE}
        self.silent: set[Address] = set()
        self.asked: list[tuple[Address, float]] = []
        self.phase = "map"

    def source(self, master: Member | None) -> JobPoller:
        access = SimpleNamespace(
            peers=SimpleNamespace(request=self._request),
            locate=lambda place: LINE,
            cluster=SimpleNamespace(replicas=3),
        )
        return JobPoller(cast(Session, access), "a job", master)

    def _request(self, address: Address, message: GetJob, *kinds: type[Message]) -> Message:
        self.asked.append((address, message.hold_s))
        if address in self.silent:
            raise Unreachable(f"{address} is silent")
        master = self.says[address]
        if master is None:
            return NoJob("a job")
        return JobStatus("a job", "", Progress(self.phase), (), 0, None, master, epoch=1)

    def ask(self, source: JobPoller) -> list[tuple[Address, float]]:
        self.asked.clear()
        source.status(hold_s=HOLD_S)
        return self.asked


def test_only_presumed_master_is_long_polled() -> None:
    ring = Ring()
    source = ring.source(MASTER)
    for _ in range(2):
        assert ring.ask(source) == [(MASTER.address, HOLD_S)]


def test_unknown_master_is_located_before_long_polling() -> None:
    ring = Ring()
    source = ring.source(None)
    assert ring.ask(source) == [(MASTER.address, 0.0)]
    assert ring.ask(source) == [(MASTER.address, HOLD_S)]


def test_unresponsive_master_is_not_long_polled_until_it_responds() -> None:
    ring = Ring()
    source = ring.source(MASTER)
    ring.silent = {MASTER.address}
    others = [(OTHER.address, 0.0), (THIRD.address, 0.0)]
    assert ring.ask(source) == [(MASTER.address, HOLD_S), *others]
    assert ring.ask(source) == [(MASTER.address, 0.0), *others]
    ring.silent.clear()
    assert ring.ask(source) == [(MASTER.address, 0.0)]
    assert ring.ask(source) == [(MASTER.address, HOLD_S)]


def test_poller_switches_to_new_master_as_soon_as_it_is_reported() -> None:
    ring = Ring()
    source = ring.source(MASTER)
    ring.says = dict.fromkeys(ring.says, THIRD)
    assert ring.ask(source) == [(MASTER.address, HOLD_S), (THIRD.address, 0.0)]
    assert ring.ask(source) == [(THIRD.address, HOLD_S)]


def test_node_that_reports_finished_job_is_not_long_polled() -> None:
    ring = Ring()
    ring.says[OTHER.address] = MASTER
    ring.silent = {MASTER.address}
    ring.phase = "done"
    source = ring.source(None)
    assert ring.ask(source) == [(MASTER.address, 0.0), (OTHER.address, 0.0)]
    assert ring.ask(source) == [(OTHER.address, 0.0)]


def test_job_unknown_to_all_nodes_raises_job_lost_immediately() -> None:
    ring = Ring()
    ring.says = dict.fromkeys(ring.says)
    with pytest.raises(JobLostError):
        ring.ask(ring.source(MASTER))
    assert [hold_s for _, hold_s in ring.asked] == [HOLD_S, 0.0, 0.0]
