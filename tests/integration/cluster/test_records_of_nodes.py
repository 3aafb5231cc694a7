"""Reading and writing replicated records through a ring's nodes."""

import pytest

from map_reduce.dht.records.record import Birth
from map_reduce.messages.identifiers import identifier_of

pytestmark = pytest.mark.long


@pytest.mark.parametrize("size", [1, 5])
def test_client_writes_and_reads_record_on_ring(ring_of, size):
    records = ring_of(size).records
    members = records.choose_members(identifier_of("a job"))
    # A newly formed ring might not report all of its members yet.
    assert 1 <= len(members) <= size
    record = Birth(b"about", b"nonce %d" % size, members).record()
    assert records.change(record, lambda value: b"kept").changed
    assert records.read(record).value == b"kept"


def test_embedded_node_stores_records(server):
    records = server._session.records
    record = Birth(b"about", b"nonce", records.choose_members(identifier_of("a job"))).record()
    assert records.change(record, lambda value: b"kept").changed
    assert records.read(record).value == b"kept"
