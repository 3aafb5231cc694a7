"""Record messages round-trip through the wire format."""

import pytest
from register_cluster import member, replica

from map_reduce.dht.transport import wire
from map_reduce.messages import MESSAGES, Request
from map_reduce.messages.records import (
    NO_BALLOT,
    AcceptRecord,
    Ballot,
    GetRecord,
    GetReplica,
    LastAccepted,
    ListRecords,
    PrepareRecord,
    RecordAccepted,
    RecordConflict,
    RecordState,
    RecordSummaries,
    RecordSummary,
    RecordTombstoned,
    ReplicaInfo,
)

BALLOT = Ballot(2, 3, member(1))
STATE = RecordState(b"\x00v", ((replica(1, 2**63 - 1),), (replica(2),)), 1, 4, (BALLOT,))
SAMPLES = [
    GetReplica(),
    ReplicaInfo(replica(1, 2**63 - 1)),
    ListRecords("name"),
    RecordSummaries(replica(1), (RecordSummary("name", 2, STATE.configs),), True),
    GetRecord("name/shard", 2**63 - 1),
    PrepareRecord("name", 1, BALLOT),
    AcceptRecord("name", 1, BALLOT, STATE),
    LastAccepted(BALLOT, STATE),
    LastAccepted(NO_BALLOT, None),
    RecordAccepted(),
    RecordTombstoned(),
    RecordConflict(BALLOT),
]


def test_samples_cover_every_record_message_type():
    assert {type(sample) for sample in SAMPLES} == {
        kind for kind in MESSAGES if kind.__module__ == "map_reduce.messages.records"
    }


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: type(sample).__name__)
def test_record_messages_round_trip(sample):
    assert wire.decode_reply(wire.encode_reply(sample)) == sample
    request = Request("cluster", member(1), sample)
    assert wire.decode_request(wire.encode_request(request)) == request


def test_no_ballot_sentinel_sorts_below_real_ballot():
    assert Ballot(0, 1, member(1)) > NO_BALLOT
