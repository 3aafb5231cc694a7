"""Storing a loop's call results before its script receives them."""

from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from map_reduce.execution.calls.journal import JournalRow
from map_reduce.messages.call_cache import DIGEST_BYTES, SCRIPT_PREFIX
from map_reduce.messages.call_streams import CallStreamResults, RecoveredCallResult
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.scheduling.loops import journals as journals_module
from map_reduce.scheduling.loops.journals import CallStreamJournal, LoopJournals


def row(number, size_bytes=1, digest=b"digest"):
    return JournalRow(number, digest, b"", False, False, bytes(size_bytes), {}, [])


@pytest.mark.parametrize("fails", [False, True])
def test_callback_follows_write_even_if_it_fails_or_journals_are_closed(fails):
    log = []

    def add(tokens, rows):
        if fails:
            raise OSError("the disk is full")
        log.append((tokens, rows))

    journals = LoopJournals("job", lambda: SimpleNamespace(add=add, close=lambda: None))
    with journals.keep_writer_alive():
        with journals.keep_writer_alive():
            journals.close()
        journals.add([("a", 1), ("b", 2), ("a", 3)], lambda: log.append("first"))
        journals.add([], lambda: log.append("second"))
    assert journals.stored.wait(60)
    assert log == [*([] if fails else [("a", [1, 3]), ("b", [2])]), "first", "second"]


@pytest.mark.parametrize("is_stopped", [False, True])
def test_unsent_results_are_recovered_up_to_limit_unless_stream_was_stopped(
    is_stopped, tmp_path, monkeypatch
):
    for_script = row(2, 999, SCRIPT_PREFIX + bytes(DIGEST_BYTES))
    rows = [row(0), row(1, 999), for_script, row(3), row(4)]
    monkeypatch.setattr(
        journals_module, "RESCUED_BYTES_MAX", 2 * len(msgspec.msgpack.encode(row(0)))
    )
    monkeypatch.setattr(journals_module, "read_journal", lambda path: ((), rows[:2]))
    monkeypatch.setattr(journals_module, "read_open_journal", lambda path: ((), rows[2:]))
    stored, sent, path = [], [], tmp_path / "journal"
    journals = SimpleNamespace(
        keep_writer_alive=nullcontext, add=lambda rows, then: stored.extend(row for _, row in rows)
    )
    journal = CallStreamJournal("stream", journals)
    with journal.supervising(lambda: is_stopped, sent.append):
        assert sent == []
    with journal.supervising(lambda: is_stopped, sent.append):
        for name in ("0-2-x", OPEN_JOURNAL_FILE):
            path.touch()
            journal.take(name, path)
            assert not path.exists()
    assert stored == (rows if is_stopped else [])
    journal.store(None)
    recovered = tuple(RecoveredCallResult(n, msgspec.msgpack.encode(row(n))) for n in (0, 3))
    assert sent == (
        [] if is_stopped else [CallStreamResults("stream", is_closing=True, recovered=recovered)]
    )
    assert stored == (rows if is_stopped else [row(0), for_script, row(3)])
