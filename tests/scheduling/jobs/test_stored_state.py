"""Sizes, pages and shard labels of a job's stored state."""

import pytest
from scheduling_fakes import member

from map_reduce.errors import ProtocolError
from map_reduce.messages import (
    AttemptId,
    BadRecord,
    BlockRef,
    Failure,
    OutputPart,
    Progress,
    Suspect,
    Tally,
)
from map_reduce.scheduling.jobs import stored_state
from map_reduce.scheduling.jobs.stored_state import (
    CELLS_PER_SHARD,
    FAILED_ATTEMPT_BYTES,
    FINALS_PER_SHARD,
    MAPS_PER_SHARD_MAX,
    STATUS_BYTES_MAX,
    Ending,
    FailureHistory,
    JobEnd,
    JobState,
    Shard,
    StageEnd,
    maps_per_shard,
    part_bytes,
)

PART = OutputPart(1, b"", None)


def test_shards_cover_all_tasks_and_none_is_empty():
    for partitions, size in [
        (0, MAPS_PER_SHARD_MAX),
        (CELLS_PER_SHARD // 4, 4),
        (CELLS_PER_SHARD + 1, 1),
    ]:
        assert maps_per_shard(partitions) == size
        for maps in (0, 1, size, size + 1):
            for finals in (0, 1, FINALS_PER_SHARD, FINALS_PER_SHARD + 1):
                expected = {f"maps/{task // size}" for task in range(maps)}
                expected |= {f"finals/{task // FINALS_PER_SHARD}" for task in range(finals)}
                assert sorted(stored_state.shard_labels(maps, finals, partitions)) == sorted(
                    expected
                )


def test_page_has_as_many_parts_as_fit_but_at_least_one():
    half = STATUS_BYTES_MAX // 2 - part_bytes(PART)
    sizes = [half, half, half + 1, STATUS_BYTES_MAX, 0, 0]
    parts = tuple(OutputPart(n, bytes(size), None) for n, size in enumerate(sizes))
    pages = [stored_state.get_parts_page(first, parts) for first in range(7)]
    assert [[part.records for part in page] for page in pages] == [
        [0, 1],
        [1],
        [2],
        [3],
        [4, 5],
        [5],
        [],
    ]


def test_part_size_estimate_exceeds_encoded_size():
    for part in (
        PART,
        OutputPart(1, bytes(999), None),
        OutputPart(1, b"", None, columns=(("value", "ä" * 20),) * 300),
    ):
        assert part_bytes(part) >= len(stored_state.encode_parts((part,)))


def test_failure_history_size_includes_every_attempt_and_suspect():
    suspect = Suspect("map", 0, BadRecord("w" * 100, "r" * 200, "e" * 400), "c" * 800)
    size = stored_state.suspect_bytes(suspect)
    assert 1500 < size < 1600
    attempt = AttemptId("job", "map", 0, 0)
    endings = Ending(attempt, member(1), "abc"), Ending(attempt, member(1), "", suspect)
    history = FailureHistory("map", 0, endings, (suspect, suspect))
    assert history.size_bytes == 2 * FAILED_ATTEMPT_BYTES + 3 + 3 * size


def test_results_are_inline_only_without_blocks_skips_or_failure():
    block = BlockRef("block", 1, b"")
    assert JobEnd(Progress(), (PART,)).has_results_inline
    for fields in [
        {"parts": (PART, OutputPart(1, b"", block))},
        {"parts_ref": block},
        {"failure": Failure("E", "")},
        {"tally": Tally(records_skipped=1)},
        {"tally": Tally(keys_skipped=1)},
    ]:
        assert not JobEnd(Progress(), **fields).has_results_inline


def test_corrupt_payload_raises_protocol_error():
    for decode in (Shard.decode, StageEnd.decode, JobState.decode, stored_state.decode_parts):
        for payload in (b"\xc1", b"\x01"):
            with pytest.raises(ProtocolError):
                decode(payload)
