"""How a finished job's history entry is built and redacted."""

import msgspec
from msgspec.structs import replace

from map_reduce.dht.records.lease import Lease
from map_reduce.messages import (
    BadRecord,
    BlockRef,
    Failure,
    Figures,
    PastJob,
    Progress,
    StageProgress,
    Tally,
)
from map_reduce.scheduling.history import entries
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState
from map_reduce.util.redaction import redact

LINK = "https://user:hunter2hunter2@example.com/data"  # pragma: allowlist secret


def make_entry(text, pickled):
    """Return an entry in which each string and pickle has a distinct prefix."""
    bad = BadRecord(f"where {text}", f"record {text}", f"error {text}", b"bad " + pickled)
    return PastJob(
        "job",
        f"name {text}",
        1.0,
        2.0,
        1,
        Progress("failed", stages=(StageProgress(f"stage {text}"),)),
        1,
        failure=Failure(
            "E", f"message {text}", b"error " + pickled, f"output {text}", b"call " + pickled
        ),
        tally=Tally(skipped=(bad,), warnings=((f"subject {text}", f"warning {text}"),)),
        title=f"title {text}",
    )


def test_credentials_are_redacted_from_every_string():
    entry = entries.without_secrets(make_entry(LINK, b"harmless"))
    assert b"hunter2" not in msgspec.msgpack.encode(entry)
    assert entry == make_entry(redact(LINK), b"harmless")


def test_pickles_with_credentials_are_dropped():
    entry = entries.without_secrets(make_entry("harmless", LINK.encode()))
    assert entry.failure == Failure("E", "message harmless", output="output harmless")
    assert [bad.call for bad in entry.tally.skipped] == [b""]


def test_entry_has_outcome_of_record_without_block_references():
    tally = Tally(records_skipped=2, keys_skipped=3)
    block = BlockRef("bad", 1, b"")
    shared = {"failure": Failure("E", "no"), "figures": Figures(2.0), "owner": "me", "title": "T"}
    ending = JobEnd(
        Progress("failed"),
        tally=replace(tally, bad_blocks=(block,), bad_list=block),
        name="words",
        submitted_at_s=10.0,
        ended_at_s=20.0,
        **shared,
    )
    expected = PastJob("job", "words", 10.0, 20.0, 7, ending.progress, 5, tally=tally, **shared)
    for stored, entry in [
        (ending, expected),
        (replace(ending, ended_at_s=0.0), None),
        (None, None),
    ]:
        value = Lease(7, None, 0.0, JobState(None, stored).encode()).encode()
        assert entries.entry_from_record("job", value) == entry


def test_entry_is_shortened_only_above_size_limit():
    entry = make_entry("text", b"pickle")
    free = entries.PAST_BYTES_MAX - len(entries.encode_entry(entry))
    for excess in (0, 1):
        padded = replace(entry, name=entry.name + "x" * (free + excess))
        expected = replace(padded, tally=replace(entry.tally, skipped=())) if excess else padded
        assert entries.decode_entry(entries.encode_entry(padded)) == expected
