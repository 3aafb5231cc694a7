"""A node's health report, and its count of missing nodes."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from map_reduce.client.cluster.findings import diagnose_nodes
from map_reduce.dht.blocks.disk_space import DiskSpace, DiskSpaceMonitor
from map_reduce.errors import NotTrusted
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server import node_count
from map_reduce.server.clustered import probe
from map_reduce.server.health import LOG_AFTER_S, STUCK_AFTER_S, NodeHealth, Probe, format_days
from map_reduce.server.node_count import NodeCounter

A, B, C, D = (Member(Address("n", port), 1) for port in range(1, 5))
MIB = 1 << 20


def health_of(**parts: Any) -> NodeHealth:
    """Return a ``NodeHealth`` with healthy fake components, overridden by ``parts``."""
    well: dict[str, Any] = {
        "own": SimpleNamespace(failure=""),
        "repair": SimpleNamespace(describe_delay=lambda: ""),
        "room": DiskSpaceMonitor(
            [Path("data")], 256, lambda folder: DiskSpace(100_000 * MIB, 1 << 40)
        ),
        "cut_off_message": lambda: "",
        "expires_at_s": lambda: None,
        "now_s": Clock(),
    }
    return NodeHealth(**(well | parts))


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def ports(members: Iterable[Member]) -> dict[Member, int]:
    """Use each member's port as its identity."""
    return {member: member.address.port for member in members}


def asked(logged: dict[Member, int]) -> Callable[[Iterable[Member]], dict[Member, int]]:
    return lambda members: {member: logged[member] for member in members if member in logged}


def test_lost_node_counts_as_missing_until_replaced(tmp_path: Path) -> None:
    count = NodeCounter({C}.__contains__, tmp_path)
    count.update([A, B, C])
    # Even a cleanly stopped node counts as missing, because it still holds data.
    count.update([A, B])
    assert count.count()[:4] == (2, 3, (C.address,), {A.address, B.address})
    count.update([A, B, D])
    assert count.count()[:3] == (3, 3, ())
    count.update([A, B])
    count.accept()
    assert count.count()[:3] == (2, 2, ()), "at once, not at the next look"
    assert NodeCounter({C}.__contains__, tmp_path).last.wanted == 2


def test_node_that_just_died_is_not_missing_after_ring_size_is_accepted(tmp_path: Path) -> None:
    count = NodeCounter(lambda member: False, tmp_path)
    count.update([A, B, C])
    count.accept()
    count.update([A, B])
    assert count.count()[:2] == (2, 2)
    count.update([A])
    assert count.count()[:2] == (1, 2)


def test_stateless_node_is_not_reported_missing_after_leaving_gracefully() -> None:
    left: set[Member] = set()
    count = NodeCounter(left.__contains__)
    count.update([A, B, C])
    left.add(C)
    count.update([A, B])
    assert count.last.wanted == 2
    count.update([A])
    assert count.last.wanted == 2
    left.add(B)
    count.update([A])
    assert count.last.wanted == 1


def test_node_that_does_not_return_after_full_restart_is_missing(tmp_path: Path) -> None:
    count = NodeCounter({B, C}.__contains__, tmp_path, ports)
    count.update([A, B, C])
    count.update([A, B])
    count.update([A])
    moved = Member(Address("n", 9), 2)
    logged = {A: 1, B: 2}
    again = NodeCounter(lambda member: False, tmp_path, asked(logged))
    again.update([A, B])
    assert again.count()[:3] == (2, 3, (C.address,))
    again.update([A, moved])
    assert again.count().missing == (), "it may be node 2 or 3 that has moved"
    logged[moved] = 3
    again.update([A, moved])
    assert again.count().missing == (B.address,)
    assert again.addresses_by_identity() == {1: A.address, 2: B.address, 3: C.address}


def test_nodes_returning_with_swapped_addresses_are_not_missing(tmp_path: Path) -> None:
    NodeCounter(lambda member: False, tmp_path, ports).update([A, B, C, D])
    logged: dict[Member, int] = {}
    count = NodeCounter(lambda member: False, tmp_path, asked(logged))
    count.update([A, B])
    assert count.count()[:3] == (2, 4, ()), "none has told which one it is"
    logged |= {A: 3, B: 4}
    count.update([A, B])
    assert count.count().missing == (A.address, B.address)
    health = health_of(node_counter=count)
    assert [problem.text for problem in health.problems()] == [
        "2 of 4 nodes are in the ring; missing: the node that was at n:1, the node that was at n:2"
    ]


def test_frozen_node_is_distinguished_from_missing_node() -> None:
    count = NodeCounter(lambda member: False)
    count.update([A, B, C])
    count.update([A])
    frozen = {C.address}
    health = health_of(node_counter=count, probe=lambda address: Probe(address in frozen))
    health.step()
    logged = "1 of 3 nodes are in the ring; missing: n:2; frozen or overloaded: n:3"
    assert [problem.text for problem in health.problems()] == [logged]
    frozen.clear()
    health.step()
    logged = "1 of 3 nodes are in the ring; missing: n:2, n:3"
    assert [problem.text for problem in health.problems()] == [logged]


def test_time_when_node_went_missing_survives_restart(tmp_path, monkeypatch) -> None:
    def since_after(count: NodeCounter, members: list[Member], at_s: float) -> dict[int, float]:
        monkeypatch.setattr(node_count, "time", SimpleNamespace(time=lambda: at_s))
        count.update(members)
        problems = health_of(node_counter=count).problems()
        return {node.address.port: node.since_s for one in problems for node in one.missing}

    count = NodeCounter(lambda member: False, tmp_path, ports)
    assert since_after(count, [A, B, C], 10) == {}
    assert since_after(count, [A, B], 20) == {3: 20}
    assert since_after(count, [A], 30) == {2: 30, 3: 20}
    count = NodeCounter(lambda member: False, tmp_path, ports)
    assert since_after(count, [A, B], 40) == {3: 20}
    assert since_after(count, [A], 50) == {2: 50, 3: 20}


def test_node_with_expired_certificate_gets_no_restart_hint() -> None:
    count = NodeCounter(lambda member: False)
    count.update([A, B])
    count.update([A])
    peers = mock.Mock(**{"send.side_effect": NotTrusted("n:2: the certificate has expired")})
    health = health_of(node_counter=count, probe=partial(probe, peers))
    health.step()
    node = SimpleNamespace(problems=health.problems(), up_s=1.0)
    shortage, cause = diagnose_nodes({A: node}, [])
    assert shortage.text == "1 of 2 nodes are in the ring; no valid certificates: n:2"
    assert not shortage.advice
    assert (cause.word, cause.description) == ("certificates", "n:2: the certificate has expired")


@pytest.mark.parametrize("address", [b"n;2", b"n:99999", b"n\xff:2"])
def test_node_count_file_with_damaged_address_is_ignored(tmp_path: Path, caplog, address) -> None:
    path = tmp_path / "nodes"
    path.write_bytes(b'{"wanted": 2, "identities": {"n:1": 1, "%b": 2}}' % address)
    count = NodeCounter(lambda member: False, tmp_path)
    assert count.addresses_by_identity() == {}
    assert str(path) in caplog.text


def test_full_disk_rejects_data_until_enough_space_is_free() -> None:
    disk = DiskSpace(100_000 * MIB, 50_000 * MIB)
    room = DiskSpaceMonitor([Path("data")], 256, lambda folder: disk)
    assert (room.refusal(), room.describe_shortage()) == ("", "")
    disk = disk._replace(free_bytes=2000 * MIB)
    assert not room.refusal()
    assert room.describe_shortage() == "the disk of data is nearly full: 2,000 MiB are free"
    disk = disk._replace(free_bytes=255 * MIB)
    assert "255 MiB are free, and the node accepts no new data below 256 MiB" in room.refusal()
    with pytest.raises(OSError, match="disk of data is full"):
        room.check()
    disk = disk._replace(free_bytes=300 * MIB)
    assert room.refusal(), "it has room again only when some more is free"
    disk = disk._replace(free_bytes=321 * MIB)
    room.check()


def test_vanished_data_folder_rejects_data(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    room = DiskSpaceMonitor([folder], 0)
    assert not room.refusal()
    folder.rmdir()
    assert "check that its disk is mounted" in room.refusal()
    assert room.describe_shortage() == room.refusal()
    folder.mkdir()
    room.check()


@pytest.mark.parametrize(
    ("days", "text"),
    [(3.2, "in 3 days"), (-1 / 24, "1 hour ago"), (0.01, "in less than an hour")],
)
def test_durations_are_formatted_as_words(days: float, text: str) -> None:
    assert format_days(days) == text


def test_small_disk_has_smaller_free_space_reserve() -> None:
    disk = DiskSpace(64 * MIB, 7 * MIB)
    room = DiskSpaceMonitor([Path("data")], 256, lambda folder: disk)
    assert not room.refusal()
    disk = disk._replace(free_bytes=6 * MIB)
    assert room.refusal()


def test_each_problem_has_code_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    clock = Clock()
    own, late = SimpleNamespace(failure=""), [""]
    loop: Any = SimpleNamespace(name="map-reduce-ring", step_elapsed_s=STUCK_AFTER_S)
    repair: Any = SimpleNamespace(describe_delay=lambda: late[0])
    free = [50_000 * MIB]
    ends_at_s: list[float | None] = [None]
    cut_off = [""]
    count = NodeCounter(lambda member: False)
    health = health_of(
        own=own,
        repair=repair,
        room=DiskSpaceMonitor(
            [Path("data")], 256, lambda folder: DiskSpace(100_000 * MIB, free[0])
        ),
        node_counter=count,
        cut_off_message=lambda: cut_off[0],
        expires_at_s=lambda: ends_at_s[0],
        now_s=clock,
        loops=[loop],
    )
    count.update([A, B])
    ends_at_s[0] = time.time() + 15 * 86400
    assert health.problems() == ()
    count.update([A])
    own.failure, late[0], free[0] = "No space left", "blocks have had too few copies", 0
    ends_at_s[0] = time.time() + 13.1 * 86400
    loop.step_elapsed_s += 1
    stuck = health.problems()[0]
    assert stuck.word == "ring"
    assert "map-reduce-ring has been stuck for 61 s" in stuck.text
    loop.step_elapsed_s, cut_off[0] = 0.0, "n:1 is cut off"
    assert health.problems()[0].text == "n:1 is cut off"
    cut_off[0] = ""
    found = {problem.word: problem.text for problem in health.problems()}
    assert [*found] == ["records", "copies", "disk", "nodes", "certificates"]
    assert found["nodes"] == "1 of 2 nodes are in the ring; missing: n:2"
    assert found["certificates"] == "the certificates expire in 13 days"
    ends_at_s[0] = time.time() - 3600
    health.step()
    assert not caplog.records, "it may pass"
    clock.now += LOG_AFTER_S
    for _ in range(3):
        health.step()
    assert len(caplog.records) == 5
    assert "the certificates expired 1 hour ago. To do: run map-reduce certs renew" in caplog.text
    clock.now += 86400
    health.step()
    assert len(caplog.records) == 10
    ends_at_s[0] = None
    health.step()
    assert caplog.messages[10:] == ["solved: problem with certificates"]


def test_expiring_certificates_are_reported_again_on_expiry(
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock, ends_at_s = Clock(), [time.time() + 3600]
    nothing = SimpleNamespace(failure="", describe_delay=lambda: "", describe_shortage=lambda: "")
    health = NodeHealth(
        own=nothing,  # type: ignore[arg-type]
        repair=nothing,  # type: ignore[arg-type]
        room=nothing,  # type: ignore[arg-type]
        node_counter=NodeCounter(lambda member: False),
        cut_off_message=lambda: "",
        expires_at_s=lambda: ends_at_s[0],
        now_s=clock,
    )
    for ends_at_s[0] in (time.time() + 3600, time.time() - 1):
        for _ in range(3):
            health.step()
            clock.now += LOG_AFTER_S
    first, second = caplog.messages
    assert "certificates expire in 1 hour" in first
    assert "certificates expired less than an hour ago" in second
