"""The health check reports records that are under-replicated or have lost their quorum."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.records import health as health_module
from map_reduce.dht.records.health import handle_list_records, records_health
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import (
    NO_BALLOT,
    Ballot,
    ListRecords,
    RecordState,
    RecordSummaries,
    Replica,
)

MEMBERS = [Member(Address("n", port), 1) for port in range(1, 8)]
REPLICAS = [Replica(member.address, member.address.port) for member in MEMBERS]


def held(name, *configs, epoch=0, deleted=False):
    state = RecordState(b"", tuple(configs), epoch, 1, (), deleted)
    return Held(name, NO_BALLOT, Ballot(0, 1, MEMBERS[0]), state)


class Nodes:
    """Fake nodes that hold record replicas.

    Nodes in ``dead`` do not respond. Nodes in ``renewed`` have a new identity. Nodes in ``moved``
    have one address in their own records, and a different address in other nodes' records.
    """

    def __init__(self):
        self.held = {member: [] for member in MEMBERS}
        self.dead = set()
        self.renewed = set()
        self.moved = set()
        self.asked = 0
        self.members_max = 1

    def keep(self, record, *nodes):
        for node in nodes:
            self.held[MEMBERS[node]].append(record)

    def ask(self, ask: Ask) -> Message:
        self.asked += 1
        member = ask.peer
        if member in self.dead:
            raise Unreachable(f"{member} does not answer")
        assert isinstance(ask.message, ListRecords)
        address = Address("elsewhere", 1) if member in self.moved else member.address
        me = Replica(address, member.address.port + 100 * (member in self.renewed))
        return handle_list_records(me, self.held[member], ask.message)

    def health(self, *unwritten):
        return perform(records_health(MEMBERS, self.members_max, unwritten), self.ask)


def test_healthy_ring_has_no_under_replicated_or_blocked_records():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:5])), 0, 1, 2)
    nodes.keep(held("gone", tuple(REPLICAS[:5]), deleted=True), 0, 1, 2)
    assert nodes.health()[:4] == (1, (), (), ())
    assert nodes.asked == len(MEMBERS)


def test_member_with_new_address_is_not_reported_missing():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:5])), 3, 4)
    nodes.moved = {MEMBERS[0], MEMBERS[3]}
    assert nodes.health()[:4] == (1, (), (), ())


def test_record_is_blocked_if_most_members_are_dead_or_wiped():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:5])), 3, 4)
    nodes.dead = {MEMBERS[0]}
    assert nodes.health()[1:3] == (("a",), ())
    nodes.renewed = {MEMBERS[1], MEMBERS[2]}
    assert nodes.health()[1:3] == (("a",), ("a",))
    assert len(nodes.health().problems) == 1


def test_record_with_fewer_members_than_possible_is_under_replicated():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:3])), 0, 1, 2)
    nodes.members_max = 3
    assert nodes.health()[:4] == (1, (), (), ())
    nodes.members_max = 5
    assert nodes.health()[:4] == (1, ("a",), (), ())
    # Only three nodes are alive, so the record cannot have more members.
    nodes.dead = {*MEMBERS[3:]}
    assert nodes.health()[:3] == (1, (), ())


def test_unwritten_record_with_too_few_initial_members_is_under_replicated():
    nodes, unwritten = Nodes(), ("job", tuple(REPLICAS[:3]))
    assert nodes.health(unwritten)[:3] == (0, (), ())
    nodes.members_max = 5
    assert nodes.health(unwritten)[:3] == (1, ("job/unwritten",), ())
    nodes.members_max, nodes.dead = 3, {MEMBERS[0]}
    assert nodes.health(unwritten)[:3] == (1, ("job/unwritten",), ())


def test_member_list_with_highest_epoch_is_used():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:3])), 0, 1, 2)
    nodes.keep(held("a", tuple(REPLICAS[4:7]), epoch=2), 4)
    nodes.renewed = {MEMBERS[0]}
    assert nodes.health()[1:3] == ((), ())


def test_record_is_blocked_if_either_config_loses_majority():
    nodes = Nodes()
    nodes.keep(held("a", tuple(REPLICAS[:5]), tuple(REPLICAS[4:7]), epoch=1), 4)
    nodes.renewed = {MEMBERS[5], MEMBERS[6]}
    assert nodes.health()[2] == ("a",)


@given(st.sets(st.text("ab", min_size=1, max_size=5), max_size=20), st.integers(1, 4))
def test_paginated_listing_returns_all_records(names, size):
    records = [held(name, tuple(REPLICAS[:1])) for name in names]
    found, after = [], ""
    limit, health_module.LINES_MAX = health_module.LINES_MAX, size
    try:
        while True:
            reply = handle_list_records(REPLICAS[0], records, ListRecords(after))
            assert isinstance(reply, RecordSummaries)
            assert len(reply.lines) <= size
            found += [line.name for line in reply.lines]
            if not reply.more:
                break
            after = found[-1]
    finally:
        health_module.LINES_MAX = limit
    assert found == sorted(names)
