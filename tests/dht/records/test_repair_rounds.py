"""The effects of one node's record repair rounds, with a manual clock and fake peers."""

import random
from types import SimpleNamespace

from register_cluster import replica

from map_reduce.dht.records import repair
from map_reduce.dht.records.effects import (
    FindOwners,
    FindReplicas,
    ForgetRecord,
    MoveRecord,
    ProbeReplicas,
    ReadRecord,
)
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.repair import (
    LEAVE_TIMEOUT_S,
    PROBE_AGE_S_MAX,
    STEP_S_MAX,
    WITHIN_S,
    RecordRepair,
)
from map_reduce.dht.records.tombstones import TOMBSTONE_KEPT_S
from map_reduce.errors import Unreachable
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import RecordState

N = [replica(number) for number in range(5)]
GROUP = tuple(N[:3])


def holding(name, members=GROUP, *, deleted=False):
    return Held(name, state=RecordState(b"v", (members,), 0, 1, (), deleted, members))


class Node:
    """The repair of replica ``N[0]``. A move takes a second, and leaves the entries unchanged."""

    def __init__(self, *entries):
        self.now_s = 100.0
        self.ring = {one.address: Member(one.address, 1) for one in N}
        self.responders = {one: one for one in N}
        self.failing, self.effects, self.buried = (), [], []
        self.committed = holding("a").state
        self.own = SimpleNamespace(
            me=N[0],
            leaving=False,
            all_entries=lambda: entries,
            bury=lambda name, now_s: self.buried.append(name),
        )
        rng = random.Random(0)
        rng.random = lambda: 0.0
        self.repair = RecordRepair(
            carry_out=self.execute,
            own=self.own,
            ring=self.ring.values,
            clock=SimpleNamespace(now_s=lambda: self.now_s),
            members_max=3,
            gone_after_s=6.0,
            rng=rng,
        )

    def execute(self, effect):
        self.effects.append(effect)
        if isinstance(effect, self.failing):
            raise Unreachable("timeout")
        match effect:
            case ProbeReplicas(replicas):
                return {one: self.responders[one] for one in replicas if one in self.responders}
            case FindOwners():
                return tuple(self.ring.values())
            case FindReplicas(members):
                return {at: one for at in members for one in N if one.address == at.address}
            case ReadRecord():
                return self.committed
            case MoveRecord():
                self.now_s += 1
        return None

    def step(self, after_s=0.0):
        self.now_s += after_s
        self.effects.clear()
        self.repair.step()
        return self

    def count(self, kind):
        return sum(isinstance(effect, kind) for effect in self.effects)

    def probed(self):
        match self.effects[0]:
            case ProbeReplicas(replicas):
                return set(replicas)
        return None

    def moves(self):
        moves = []
        for effect in self.effects:
            match effect:
                case MoveRecord(record, members, within_s):
                    moves.append((record.name, members, within_s))
        return moves


def test_co_members_are_probed_again_only_after_restart_or_expiry():
    node = Node(holding("a"), holding("former", tuple(N[2:])))
    assert node.step().probed() == {N[1], N[2]}
    node.ring[N[1].address] = Member(N[1].address, 2)
    assert node.step(1).probed() == {N[1]}
    assert node.step(PROBE_AGE_S_MAX - 2).probed() == set()
    assert node.step(1).probed() == {N[2]}
    assert node.count(FindReplicas) == 0


def test_probes_per_round_are_limited(monkeypatch):
    monkeypatch.setattr(repair, "PROBES_MAX", 1)
    node = Node(holding("a"))
    assert sorted([*node.step().probed(), *node.step().probed()], key=N.index) == N[1:3]


def test_departed_member_is_searched_for_and_then_replaced_by_responsive_candidate():
    node = Node(holding("a"))
    del node.ring[N[1].address], node.responders[N[1]]
    node.responders[N[3]] = None
    assert node.step().count(FindReplicas) == 1
    assert node.step(5.5).moves() == []
    assert node.step(0.5).moves() == [("a", (N[0], N[2], N[4]), WITHIN_S)]


def test_round_is_limited_in_time_and_does_nothing_after_stop():
    node = Node(*map(holding, "abcde"))
    node.responders[N[1]] = replica(1, identity=77)
    assert node.step().count(MoveRecord) == STEP_S_MAX
    node.repair.stop()
    assert node.step().count(MoveRecord) == 0


def test_failed_move_backs_off_but_failed_lookup_does_not():
    node = Node(holding("a"))
    node.responders[N[1]] = replica(1, identity=77)
    node.failing = FindOwners
    assert node.step().count(MoveRecord) == 0
    node.failing = MoveRecord
    moves = [node.step(0.5).count(MoveRecord) for _ in range(7)]
    assert moves == [1, 0, 1, 0, 0, 0, 1]


def test_leaving_node_moves_its_live_records_until_time_limit_or_failure():
    skipped = Held("promised"), holding("deleted", deleted=True), holding("former", tuple(N[2:]))
    for failing, within_s, moved in (((), 9, "abc"), ((), 2, "ab"), (MoveRecord, 9, "a")):
        node = Node(*skipped, *map(holding, "abc"))
        node.failing = failing
        node.repair.leave(within_s)
        assert node.moves() == [(name, tuple(N[1:4]), LEAVE_TIMEOUT_S) for name in moved]
    node = Node(*map(holding, "abc"))
    node.failing = FindOwners
    node.repair.leave(9)
    assert (node.count(FindOwners), node.moves()) == (3, [])


def test_record_is_buried_only_if_its_deletion_was_committed():
    for failing, deleted, buried in (((), True, ["a"]), ((), False, []), (ReadRecord, True, [])):
        node = Node(holding("a", deleted=True))
        node.failing, node.committed = failing, holding("a", deleted=deleted).state
        assert node.step().step(TOMBSTONE_KEPT_S - 1).count(ReadRecord) == 0
        assert node.step(1).count(ReadRecord) == 1
        assert (node.buried, node.count(ForgetRecord)) == (buried, len(buried))
