"""An accepted job is durably recorded, even if a node is lost during submission."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import cast

import pytest
from memory_ring import MemoryRing
from waiting import eventually

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs import acceptance
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.dht.records.record import Birth
from map_reduce.errors import ClusterError
from map_reduce.job import Job
from map_reduce.messages import GetNode, NodeStatus
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import ListRecords, RecordSummaries, Replica
from map_reduce.session.cluster import Session
from map_reduce.session.waiter import ChangeWaiter

ITEMS = 40
WAIT_S = 60.0
# Cleanup timeout. A node that misses the end of a job notices it only in its next repair pass.
CLEAN_S = 90.0
# Large enough for the input to be stored in blocks.
LONG = "x" * 10_000


def by_rest(index: int, item: str) -> list[tuple[int, int]]:
    return [(index % 3, len(item))]


def total(rest: int, lengths: list[int]) -> int:
    return sum(lengths)


EXPECTED = {rest: len(range(rest, ITEMS, 3)) * len(LONG) for rest in range(3)}


def is_whole(ring: MemoryRing) -> bool:
    return {member.address for member in ring.access.members()} == {n.address for n in ring.nodes}


@pytest.fixture
def ring() -> Iterator[MemoryRing]:
    memory_ring = MemoryRing(3)
    try:
        eventually(lambda: is_whole(memory_ring))
        yield memory_ring
    finally:
        memory_ring.close()


def replace_others(ring: MemoryRing) -> None:
    """Add two nodes, and then remove two of the original three, along with their records."""
    ring.add()
    ring.add()
    eventually(lambda: is_whole(ring))
    for node in [ring.nodes.pop(1), ring.nodes.pop(1)]:
        node.close()
    eventually(lambda: is_whole(ring))


def is_clean(ring: MemoryRing) -> bool:
    abouts = [ring.access.peers.request(node.address, GetNode(), NodeStatus) for node in ring.nodes]
    return not any(status.blocks or status.jobs or status.watched for status in abouts)


@pytest.mark.long
def test_job_is_resubmitted_if_most_nodes_are_lost_during_upload(
    ring: MemoryRing, caplog: pytest.LogCaptureFixture
) -> None:
    def items() -> Iterator[str]:
        for number in range(ITEMS):
            if number == ITEMS // 2:
                replace_others(ring)
            yield LONG

    with caplog.at_level(logging.WARNING):
        submitted = submit(ring.access, Job(by_rest, total), describe_inputs(items()), 2)
    assert "was resubmitted as" in caplog.text
    job = JobHandle(ring.access, submitted, "", show_progress=False)
    assert job.result(WAIT_S) == EXPECTED
    eventually(lambda: is_clean(ring), CLEAN_S)


@pytest.mark.long
def test_accepted_job_has_record_on_majority_of_nodes(ring: MemoryRing) -> None:
    submitted = submit(ring.access, Job(by_rest, total), describe_inputs([LONG] * ITEMS), 2)
    held = [
        line.name
        for node in ring.nodes
        for line in ring.access.peers.request(node.address, ListRecords(""), RecordSummaries).lines
    ]
    assert held.count(submitted.job_id) >= 2


@pytest.mark.long
def test_nodes_drop_cached_record_locations_when_job_is_deleted(ring: MemoryRing) -> None:
    submitted = submit(ring.access, Job(by_rest, total), describe_inputs([LONG] * ITEMS), 2)
    job = JobHandle(ring.access, submitted, "", show_progress=False)
    assert job.result(WAIT_S) == EXPECTED
    eventually(lambda: is_clean(ring), CLEAN_S)
    eventually(lambda: not any(node.records._proposer._known for node in ring.nodes))


HERE = [Replica(Address("node", port), port) for port in (1, 2, 3)]
CERTIFICATE = Birth(b"about", b"nonce", tuple(HERE))


def seen(
    answers: dict[Replica, Replica | None], listed: list[Replica], monkeypatch: pytest.MonkeyPatch
) -> bool:
    """Return whether a job without a master is accepted, given its replicas' probe responses."""
    monkeypatch.setattr(acceptance, "_has_master", lambda source, hold_s: False)
    monkeypatch.setattr(acceptance, "_is_written", lambda access, record: False)
    monkeypatch.setattr(acceptance, "POLL_S", acceptance.POLL_S_MAX)
    monkeypatch.setattr(acceptance, "ACCEPT_S_MAX", 0.0)
    access = SimpleNamespace(
        records=SimpleNamespace(probe_replicas=lambda members: answers),
        members=lambda: tuple(Member(replica.address, 1) for replica in listed),
        with_retries=lambda call: call(),
        waits_for_slow_nodes=lambda start_s: False,
        subscribed=lambda name: contextlib.nullcontext(
            ChangeWaiter(threading.Event(), is_notified=False)
        ),
    )
    return acceptance.await_acceptance(cast(Session, access), CERTIFICATE, None)


def test_members_that_restart_without_their_state_are_considered_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    anew = {replica: Replica(replica.address, 9) for replica in HERE[1:]}
    assert not seen({HERE[0]: HERE[0], **anew}, HERE, monkeypatch)


def test_unresponsive_members_count_as_lost_after_leaving_ring(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert not seen({HERE[0]: HERE[0]}, HERE[:1], monkeypatch)


@pytest.mark.parametrize(
    "answers",
    [{HERE[0]: HERE[0]}, dict.fromkeys(HERE), {HERE[0]: Replica(HERE[0].address, 9)}],
    ids=["silent but in the ring", "about to leave", "one gone"],
)
def test_submission_times_out_if_nodes_are_unresponsive_but_not_lost(
    answers: dict[Replica, Replica | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ClusterError, match=r"did not start within .* node:1, node:2, node:3"):
        seen(answers, HERE, monkeypatch)
