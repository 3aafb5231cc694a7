"""A node spreads its results evenly across the ring, even after membership changes."""

from __future__ import annotations

from map_reduce.dht.blocks.service import BlockBalancer
from map_reduce.dht.ring.placement import CHOICES, BlockPlacement
from map_reduce.messages import AttemptId, names
from map_reduce.messages.identifiers import Address, Member

MEMBERS = [Member(Address("node", port), 1) for port in range(1, 9)]


def results(placing, first, count):
    for task in range(first, first + count):
        attempt = AttemptId("job", "reduce", task, 0)
        yield placing.choose([names.result(attempt, choice) for choice in range(CHOICES)], 10)


def owned(placed):
    owner = BlockPlacement(MEMBERS).owner
    return [sum(owner(name) == member for name in placed) for member in MEMBERS]


def test_results_are_balanced_across_known_nodes():
    placing = BlockBalancer(lambda: MEMBERS)
    placed = [*results(placing, 0, 400)]
    assert max(owned(placed)) < 1.6 * 50


def test_new_node_is_preferred_while_least_loaded():
    known = MEMBERS[:7]
    placing = BlockBalancer(lambda: known)
    for _ in results(placing, 0, 200):
        pass
    known = MEMBERS
    placed = [*results(placing, 200, 60)]
    ring = BlockPlacement(MEMBERS)
    could = sum(
        MEMBERS[7] in {ring.owner(f"job/result/{task}.1.0{end}") for end in ("", "~1", "~2", "~3")}
        for task in range(200, 260)
    )
    assert 0 < could < 200 / 7, "so many are less than the others have"
    assert owned(placed)[7] == could


def test_results_use_default_names_without_ring():
    placing = BlockBalancer(list)
    assert [*results(placing, 3, 1)] == [names.result(AttemptId("job", "reduce", 3, 0))]
