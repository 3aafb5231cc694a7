"""A stored result is granted to one item of a job, on whichever node that item is."""

import random

from msgspec.structs import replace

from map_reduce.errors import Unreachable
from map_reduce.messages import AttemptId
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.runner.result_claims import TRIES, Claim, ResultClaims

MEMBERS = [Member(Address("127.0.0.1", port), 1) for port in (1, 2, 3)]
REGISTRY, OWNER, OTHER = MEMBERS


class Nodes:
    def __init__(self):
        self.claims = {member.address: ResultClaims(member) for member in MEMBERS}
        self.requests = 0

    def claim(self, *arguments, **attempt):
        return self.find_outcome(*arguments, **attempt) is Claim.GRANTED

    def find_outcome(self, member, result_id, task=0, number=0):
        attempt = AttemptId("job", "map", task, number)
        steps = self.claims[member.address].claim(REGISTRY, attempt, result_id)
        try:
            ask = next(steps)
            while True:
                self.requests += 1
                if peer := self.claims.get(ask.address):
                    ask = steps.send(peer.handle(ask.message))
                else:
                    ask = steps.throw(Unreachable(ask.address, "no response"))
        except StopIteration as stop:
            return stop.value


def test_each_result_is_granted_exactly_once():
    rng = random.Random(0)
    nodes = Nodes()
    wanted = [rng.randrange(2000) for _ in range(5000)]
    granted = [one for one in wanted if nodes.claim(rng.choice(MEMBERS), one, rng.randrange(9))]
    assert granted == [*dict.fromkeys(wanted)]


def test_neighbouring_results_need_one_request():
    nodes = Nodes()
    assert all(nodes.claim(OWNER, result_id) for result_id in range(256))
    assert nodes.requests == 1


def test_retry_gets_each_result_of_its_task_once_more():
    nodes = Nodes()
    assert nodes.claim(OWNER, 5)
    assert not nodes.claim(OTHER, 5, task=1, number=1)
    assert [nodes.claim(OTHER, 5, number=1) for _ in range(2)] == [True, False]


def test_results_of_a_failed_owner_are_not_granted_and_cost_few_timeouts():
    nodes = Nodes()
    assert nodes.claim(OWNER, 0)
    del nodes.claims[OWNER.address]
    assert not any(nodes.claim(OTHER, result_id, task=1) for result_id in range(100))
    assert nodes.requests == 2 + TRIES
    assert nodes.claim(OTHER, 256)


def test_restarted_node_does_not_grant_a_result_again():
    for restarted in REGISTRY, OWNER:
        nodes = Nodes()
        assert nodes.claim(OWNER, 0)
        nodes.claims[restarted.address] = ResultClaims(replace(restarted, incarnation=2))
        assert not nodes.claim(OTHER, 0, task=1)
        assert not nodes.claim(restarted, 0, task=2)


def test_reserved_result_goes_to_another_task_only_if_it_is_declined():
    nodes = Nodes()
    assert nodes.claim(OWNER, 0)
    owner = nodes.claims[OWNER.address]
    holder = AttemptId("job", "map", 0, 0)
    reserved = [one for one in (0, 1, 2, 3, 3, 256) if owner.reserve(holder, one)]
    assert reserved == [1, 2, 3]
    assert nodes.find_outcome(OTHER, 1, task=1) is Claim.RESERVED
    assert nodes.claim(OTHER, 3, number=1)
    owner.settle(holder, taken=[1], declined=[2, 3])
    assert [nodes.claim(OTHER, one, task=1) for one in reserved] == [False, True, False]
