"""The stored format of a job's records."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.errors import ProtocolError
from map_reduce.messages import BlockRef, Counts, Failure, OutputPart, Progress, Tally
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.partitioning import PARTITIONS_MAX
from map_reduce.scheduling.jobs.stored_state import (
    CELLS_PER_SHARD,
    FINALS_PER_SHARD,
    FinalWin,
    JobEnd,
    JobState,
    MapWin,
    Shard,
    decode_parts,
    encode_parts,
    final_shard,
    map_shard,
    maps_per_shard,
    shard_labels,
)

NODE = Member(Address("10.0.0.1", 1), 77)
PART = OutputPart(3, b"abc", None)
TALLY = Tally((("words", 3),), 1, 2)


def test_job_state_shards_and_parts_round_trip():
    ending = JobEnd(Progress("failed"), (PART,), Failure("MapError", "text"), BlockRef("b", 1, b""))
    some = JobState((3, 7)), JobState(None, ending, "enough")
    for state in (JobState(), *some):
        assert JobState.decode(state.encode()) == state
    map_win = MapWin(4, 1, 2, NODE, "job/map/4.2.1", (0, 5, 0), Counts(1, 2), TALLY)
    shard = Shard((map_win,), (FinalWin(0, 0, 1, NODE, PART, Counts(), TALLY),))
    assert Shard.decode(shard.encode()) == shard
    assert decode_parts(encode_parts((PART, PART))) == (PART, PART)


def test_empty_record_decodes_to_initial_state():
    assert JobState.decode(b"") == JobState()
    assert Shard.decode(b"") == Shard()


def test_records_from_version_0_1_can_be_decoded():
    """Version 0.1 stored an extra trailing flag for whether ints had been summed."""
    assert JobState.decode(msgspec.msgpack.encode([[3, 7], None, "", False])) == JobState((3, 7))
    win = [4, 1, 2, NODE, "job/map/4.2.1", [0, 5], Counts(1, 2), TALLY, True]
    (result,) = Shard.decode(msgspec.msgpack.encode([[win], [], []])).maps
    assert (result.name, result.tally, result.first, result.last) == (win[4], TALLY, 0, None)


@pytest.mark.parametrize("kind", [JobState, Shard])
def test_invalid_state_or_shard_raises_protocol_error(kind):
    with pytest.raises(ProtocolError, match=kind.__name__):
        kind.decode(b"\xc1 nonsense")


def test_invalid_part_list_raises_protocol_error():
    with pytest.raises(ProtocolError, match="parts"):
        decode_parts(b"\xc1")


@given(
    maps=st.integers(0, 3000),
    finals=st.integers(0, 500),
    partitions=st.integers(1, PARTITIONS_MAX),
)
def test_shard_labels_cover_exactly_all_tasks(maps, finals, partitions):
    size = maps_per_shard(partitions)
    used = {map_shard(task // size) for task in range(maps)}
    used |= {final_shard(task // FINALS_PER_SHARD) for task in range(finals)}
    named = list(shard_labels(maps, finals, partitions))
    assert set(named) == used
    assert len(named) == len(used)
    assert size == 1 or size * partitions <= CELLS_PER_SHARD
