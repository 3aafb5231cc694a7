"""Storing call journals as blocks, and fetching those that a later attempt needs."""

from types import SimpleNamespace

from map_reduce.errors import ClusterError
from map_reduce.messages import AttemptId, BlockRef, MapWork, names
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.scheduling.runner import call_journals
from map_reduce.scheduling.runner.call_journals import CallJournals

ATTEMPT = AttemptId("job", "map", 3, 1)


def test_each_readable_journal_that_overlaps_records_is_fetched_once(tmp_path):
    def fetch(ref, path):
        if ref.name.endswith("lost"):
            raise ClusterError("lost")
        return path

    stored = ["0-30-lost", "0-10-a", "0-11-b", "19-30-c", "20-30-d", "0-11-b"]
    refs = [BlockRef(names.journals(ATTEMPT) + name, 1, b"") for name in stored]
    journals = CallJournals(
        SimpleNamespace(fetch=fetch), {names.journals(ATTEMPT): refs}.get, None, tmp_path
    )
    for last, expected in (20, stored[2:4]), (None, stored[2:5]):
        paths = journals.fetch(ATTEMPT, MapWork(None, 1, first=10, last=last), tmp_path)
        assert paths == tuple(tmp_path / name for name in expected)


def test_journal_is_cached_first_and_becomes_block_only_if_wanted(tmp_path, monkeypatch):
    def put_file(ref, path):
        log.append(ref)
        raise ClusterError("the ring is shutting down")

    log, path = [], tmp_path / "journal"
    journals = CallJournals(
        SimpleNamespace(digest_of_file=lambda path: b"d", put_file=put_file), None, None, tmp_path
    )
    ref = BlockRef(names.journals(ATTEMPT) + "0-1-a", 3, b"d")
    for name, closed_name, is_wanted, expected in [
        ("0-1-a", "", True, [path, ref]),
        ("0-1-a", "", False, [path]),
        (OPEN_JOURNAL_FILE, "0-1-a", True, [path, ref]),
        (OPEN_JOURNAL_FILE, "", True, []),
    ]:
        monkeypatch.setattr(call_journals, "close_journal", {path: closed_name}.get)
        log.clear()
        path.write_bytes(b"abc")
        journals.put(
            ATTEMPT, SimpleNamespace(add_journal=log.append), is_wanted.__bool__, name, path
        )
        assert (log, path.exists()) == (expected, False)
