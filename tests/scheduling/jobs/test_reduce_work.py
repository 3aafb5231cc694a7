"""A reduce task's list of sources is compact and complete."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.transport.wire import MESSAGE_BYTES_MAX, decode_request, encode_request
from map_reduce.messages import (
    AttemptId,
    Functions,
    OrderBatch,
    ReduceWork,
    Request,
    Source,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.names import map_output

NAMES = st.one_of(st.text("ab/", max_size=6), st.sampled_from(["job/map/1.1.0", "job/map/2.1.0"]))
SOURCES = st.builds(
    Source,
    st.builds(Address, st.sampled_from(["10.0.0.1", "10.0.0.2"]), st.integers(1, 3)),
    NAMES,
    st.integers(0, 1 << 40),
    st.integers(1, 1 << 40),
)


@pytest.mark.long
@given(st.lists(SOURCES, max_size=8))
def test_reduce_work_preserves_sources_and_round_trips(sources):
    work = ReduceWork.of(2, 5, 9, iter(sources))
    assert work.sources == tuple(sources)
    assert (work.first_partition, work.last_partition, work.partitions) == (2, 5, 9)
    assert len(work.nodes) == len({source.node for source in sources})
    encoded = msgspec.msgpack.encode(work)
    assert msgspec.msgpack.decode(encoded, type=ReduceWork) == work


def test_source_with_invalid_node_index_is_rejected():
    for place in (-1, 1):
        with pytest.raises(ValueError, match="missing from the list"):
            ReduceWork(0, 1, 1, "", (Address("a", 1),), ((place, "x", 0, 1),))


@pytest.mark.long
def test_hundred_thousand_map_outputs_fit_in_one_message():
    job_id = "f" * 64
    nodes = [Address(f"10.1.{n // 250}.{n % 250}", 9000) for n in range(1000)]
    sources = [
        Source(nodes[n % 1000], map_output(AttemptId(job_id, "map", n, 12, 3)), n << 12, 1 << 20)
        for n in range(100_000)
    ]
    work = ReduceWork.of(0, 1, 167, sources)
    attempt = AttemptId(job_id, "reduce", 0, 0)
    order = StartAttempt(
        attempt, 1, nodes[0], Functions(b"", None, b""), work, TaskRules(timeout_s=60.0), False
    )
    data = encode_request(Request("cluster", Member(nodes[0], 1), OrderBatch((order,))))
    assert len(data) < 0.75 * MESSAGE_BYTES_MAX
    message = decode_request(data).body
    assert isinstance(message, OrderBatch)
    assert message.orders == (order,)
