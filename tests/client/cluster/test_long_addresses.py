"""Node tables stay aligned with long addresses, such as Kubernetes pod names."""

from __future__ import annotations

from map_reduce.cli.status import status_text
from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.client.cluster.status import ClusterStatus
from map_reduce.dht.blocks.health import BlocksHealth
from map_reduce.dht.records.health import RecordsHealth
from map_reduce.dht.ring.census import Census
from map_reduce.messages import NodeStatus, RingView
from map_reduce.messages.identifiers import Address, Member

POD = Member(Address("map-reduce-0.map-reduce", 9000), 1)
SHORT = Member(Address("10.0.0.5", 9000), 1)
NODES = {
    member: NodeStatus(member, 1, 1, 0, 0, 0, (), None, (), "3.11", "1") for member in (POD, SHORT)
}


def columns_of_identifiers(text: str) -> set[int]:
    """Return the column offsets of the ``id`` heading and of the node identifiers."""
    lines = text.splitlines()
    starts = {line.index(" id ") + 1 for line in lines if " id " in line}
    for member in NODES:
        line = next(line for line in lines if str(member) in line)
        starts.add(line.index(f" {member.identifier:040x}"[:9]) + 1)
    return starts


def test_status_table_stays_aligned_with_long_addresses() -> None:
    text = status_text(ClusterStatus("c", tuple(NODES.values()), ()))
    assert len(columns_of_identifiers(text)) == 1, text


def test_ring_table_stays_aligned_with_long_addresses() -> None:
    places = tuple(RingView(member, "member", False, None, (), (), (), ()) for member in NODES)
    report = RingReport(
        "c",
        5,
        Census(places, ()),
        NODES,
        BlocksHealth((), ()),
        RecordsHealth(0, (), (), ()),
        (),
        (),
    )
    text = format_ring_report(report)
    assert len(columns_of_identifiers(text)) == 1, text


def test_long_address_of_unresponsive_node_is_followed_by_a_space() -> None:
    text = status_text(ClusterStatus("c", (NODES[SHORT],), (POD,)))
    assert f"{POD}  unreachable" in text
