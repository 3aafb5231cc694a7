"""A client places its input blocks on the least loaded nodes."""

from __future__ import annotations

from types import SimpleNamespace

from map_reduce import ServerInterface
from map_reduce.client.jobs.submission import _Submission
from map_reduce.dht.ring.placement import BlockPlacement
from map_reduce.job import Job
from map_reduce.messages.identifiers import Address, Member, digest_of
from map_reduce.messages.records import Replica

MEMBERS = [Member(Address("node", port), 1) for port in range(1, 9)]


def owners(loads, count):
    """Store ``count`` input blocks, and return the node that owns each block."""
    blocks = SimpleNamespace(put_all=lambda blocks: None, digest_of=digest_of)
    record = SimpleNamespace(choose_odd_members=lambda line: (Replica(MEMBERS[0].address, 1),))
    peers = SimpleNamespace(is_silent=lambda address: False)
    where = {
        "is_private": False,
        "is_embedded": False,
        "compresses": False,
        "certificate_name": "",
        "last_members": MEMBERS,
    }
    access = SimpleNamespace(inline=None, blocks=blocks, records=record, peers=peers, **where)
    submission = _Submission(access, Job(len, len), loads)
    put = [submission.put_input(b"a" * 100).name for _ in range(count)]
    assert len(set(put)) == count
    return [BlockPlacement(MEMBERS).owner(name) for name in put]


def test_blocks_are_spread_evenly():
    placed = owners(dict.fromkeys(MEMBERS, 0.0), 400)
    assert max(map(placed.count, MEMBERS)) < 1.6 * 400 / len(MEMBERS)


def test_heavily_loaded_nodes_get_fewer_blocks():
    loads = {member: 0.0 if number < 4 else 1e9 for number, member in enumerate(MEMBERS)}
    placed = owners(loads, 100)
    assert sum(loads[owner] == 0 for owner in placed) > 80


def test_block_gets_first_candidate_name_if_no_node_is_known():
    placement = BlockPlacement(())
    assert placement.choose(["a", "b"], 1) == "a"


def test_capacity_returns_slot_count_and_node_loads():
    with ServerInterface(slots=1) as cluster:
        slots, loads = cluster._session.capacity()
    assert slots == 1
    assert len(loads) == 1


def test_repeated_capacity_queries_send_one_request(monkeypatch):
    with ServerInterface(slots=1) as cluster:
        access, asked = cluster._session, []
        request = access.peers.request
        monkeypatch.setattr(
            access.peers,
            "request",
            lambda *arguments: asked.append(arguments) or request(*arguments),
        )
        assert [access.capacity() for _ in range(3)] == [(1, access.capacity()[1])] * 3
    assert len(asked) == 1
