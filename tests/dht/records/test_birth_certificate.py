"""A record's name is derived from its birth certificate, so tampering is detectable."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from register_cluster import replica

from map_reduce.dht.records.record import Birth
from map_reduce.errors import ProtocolError
from map_reduce.messages.identifiers import sha256

MEMBERS = tuple(replica(number) for number in range(1, 6))
BIRTH = Birth(b"specification", b"never used before", MEMBERS)


def test_certificate_round_trips():
    assert Birth.decode(BIRTH.encode(), BIRTH.name) == BIRTH


@pytest.mark.parametrize(
    "other",
    [
        Birth(b"another", BIRTH.nonce, MEMBERS),
        Birth(BIRTH.about, b"another", MEMBERS),
        Birth(BIRTH.about, BIRTH.nonce, MEMBERS[:3]),
        Birth(BIRTH.about, BIRTH.nonce, MEMBERS[::-1]),
        Birth(BIRTH.about, BIRTH.nonce, (replica(1, identity=9), *MEMBERS[1:])),
    ],
)
def test_changing_any_field_changes_record_name(other):
    assert other.name != BIRTH.name
    with pytest.raises(ProtocolError, match="belongs to another record"):
        Birth.decode(other.encode(), BIRTH.name)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_rejected(data):
    with pytest.raises(ProtocolError):
        Birth.decode(data, BIRTH.name)


@pytest.mark.parametrize("members", [(), (MEMBERS[0], MEMBERS[0])])
def test_certificate_with_empty_or_duplicate_members_is_rejected(members):
    birth = Birth(b"", b"", members)
    with pytest.raises(ProtocolError, match="no member, or names one twice"):
        Birth.decode(msgspec.msgpack.encode(birth), birth.name)


def test_records_of_one_job_have_distinct_names_and_same_initial_members():
    one, other = BIRTH.record(), BIRTH.record("shard 1")
    assert one.name != other.name
    assert one.initial_state == other.initial_state
    assert one.initial_state.configs == (MEMBERS,)


def test_certificate_from_version_0_1_0_still_matches_its_name():
    old = msgspec.msgpack.encode([b"about", b"nonce", MEMBERS])
    assert Birth.decode(old, sha256(old).hexdigest()).members == MEMBERS
