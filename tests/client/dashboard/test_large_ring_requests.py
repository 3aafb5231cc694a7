"""In a ring of 1,000 nodes, the page sends few requests, however many views are open."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator

import pytest

from map_reduce._version import PYTHON, VERSION
from map_reduce.client.dashboard import sources
from map_reduce.client.dashboard.sources import QUERIED_MAX, ClusterSource
from map_reduce.messages import (
    Cluster,
    FindSuccessor,
    GetCluster,
    GetNode,
    GetOutput,
    ListPastJobs,
    Message,
    NodeStatus,
    PastJobSummaries,
    Rejected,
    Request,
    Route,
    TaskOutput,
    WrittenLine,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.session.cluster import Session, connect

JOB = "0" * 64


class ManyNodes:
    """A transport to simulated nodes, which counts requests."""

    def __init__(self, count: int) -> None:
        generated = (Member(Address("node", number), 1) for number in range(1, count + 1))
        self.members = sorted(generated, key=lambda member: member.identifier)
        self.at = {member.address: number for number, member in enumerate(self.members)}
        self.asked: Counter[type[Message]] = Counter()

    def call(self, peer: Address, request: Request, timeout_s: float) -> Message:
        self.asked[type(request.body)] += 1
        number = self.at[peer]
        match request.body:
            case GetCluster():
                return Cluster("many", {}, PYTHON, VERSION)
            case FindSuccessor(target):
                places = [member.identifier for member in self.members]
                owner = bisect_left(places, int.from_bytes(target, "big")) % len(places)
                return Route(owner == number, tuple((self.members * 2)[owner : owner + 17]))
            case GetNode():
                me = self.members[number]
                return NodeStatus(me, 1, 2, 1, 0, 0, (), None, (), PYTHON, VERSION)
            case GetOutput(_, 0):
                line = WrittenLine("map", number, 0, 0, 0, float(peer.port), str(peer), True)
                return TaskOutput((line,), upto=1)
            case GetOutput():
                return TaskOutput((), upto=1)
            case ListPastJobs():
                return PastJobSummaries((), False)
        return Rejected("that is not for a page")

    def close(self) -> None:
        """Do nothing, because this fake has no connections."""


@pytest.fixture
def nodes() -> ManyNodes:
    return ManyNodes(1000)


@pytest.fixture
def access(nodes: ManyNodes) -> Iterator[Session]:
    connection = connect([nodes.members[0].address], nodes)
    yield connection
    connection.close()


def test_all_views_together_query_at_most_100_nodes_per_refresh(
    nodes: ManyNodes, access: Session
) -> None:
    source = ClusterSource(access, "many nodes")
    for _ in range(3):
        jobs, ring = source.get_data("jobs"), source.get_data("ring")
    assert jobs["nodes"] == len(ring["nodes"]) == 1000
    assert sum(node["known"] for node in ring["nodes"]) == QUERIED_MAX == nodes.asked[GetNode]
    # The ring is traversed only once.
    assert nodes.asked[FindSuccessor] < 100


def test_repeated_refreshes_eventually_query_every_node(
    monkeypatch: pytest.MonkeyPatch, nodes: ManyNodes, access: Session
) -> None:
    monkeypatch.setattr(sources, "REFRESH_S", 0.0)
    source = ClusterSource(access, "many nodes")
    for _ in range(10):
        ring = source.get_data("ring")
    assert all(node["known"] for node in ring["nodes"])
    assert nodes.asked[GetNode] == 1000


def test_task_output_is_fetched_from_100_nodes_per_request(
    nodes: ManyNodes, access: Session
) -> None:
    source = ClusterSource(access, "many nodes")
    assert len(source.get_data(f"prints/{JOB}")["lines"]) == QUERIED_MAX == nodes.asked[GetOutput]
    for _ in range(9):
        response = source.get_data(f"prints/{JOB}")
    texts = [text for _, _, text in response["lines"]]
    # Only the most recent lines are returned, in chronological order.
    assert texts == [f"node:{port}" for port in range(501, 1001)]
    assert response["before"] == 500
