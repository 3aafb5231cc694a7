"""Journals of call outcomes: writing, recovery after a crash, and lookups."""

import pickle
from contextlib import closing

from worker_fakes import SECRET, Node, make_call

from map_reduce.execution.calls.journal import (
    JournalIndex,
    JournalRow,
    JournalWriter,
    close_journal,
    make_result_id,
    read_journal,
    read_open_journal,
)
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.entry_names import journal_records

TOKENS = (("Point", "1f"),)


def make_row(number, digest=b"d", origin=b"o", *, needs_origin=False, has_failed=False):
    return JournalRow(number, digest, origin, needs_origin, has_failed, b"abc", {}, [], 9 + number)


def write_journal(folder, rows):
    node = Node(folder)
    writer = JournalWriter(folder / "journal", TOKENS, node.take)
    for row in rows:
        writer.add(row)
    writer.flush()
    [path] = node.files.values()
    return path


def test_each_flush_hands_over_only_the_new_rows(tmp_path):
    node = Node(tmp_path)
    writer = JournalWriter(tmp_path / "journal", TOKENS, node.take, tmp_path / "open")
    groups = [[make_row(5), make_row(7), make_row(3)], [make_row(8)], [make_row(8)]]
    for rows in groups:
        for row in rows:
            writer.add(row)
        assert writer.size_bytes == 3 * len(rows)
        assert read_open_journal(tmp_path / "open") == (TOKENS, rows)
        writer.flush()
        assert not (tmp_path / "open").exists()
        writer.flush()
    assert [*map(journal_records, node.files)] == [(3, 8), (8, 9), (8, 9)]
    assert [*map(read_journal, node.files.values())] == [(TOKENS, rows) for rows in groups]


def test_truncated_open_journal_keeps_its_complete_rows(tmp_path):
    path = tmp_path / "open"
    writer = JournalWriter(tmp_path / "journal", TOKENS, lambda _, done: done.unlink(), path)
    rows = [make_row(0), make_row(1)]
    writer.add(rows[0])
    first_end = len(path.read_bytes())
    writer.add(rows[1])
    data = path.read_bytes()
    writer.flush()
    for size in (0, 3, first_end - 1):
        path.write_bytes(data[:size])
        assert close_journal(path) == ""
    for size, count in ((first_end, 1), (first_end + 3, 1), (len(data) - 1, 1), (len(data), 2)):
        path.write_bytes(data[:size])
        assert journal_records(close_journal(path)) == (0, count)
        assert read_journal(path) == (TOKENS, rows[:count])
        assert [*tmp_path.iterdir()] == [path]


def test_index_reuses_only_successes_that_fit_the_origin(tmp_path):
    rows = [
        make_row(0, b"free"),
        make_row(1, b"free"),
        make_row(2, b"free", b"p"),
        make_row(3, b"bound", needs_origin=True),
        make_row(4, b"failed", has_failed=True),
    ]
    (tmp_path / "damaged").write_bytes(b"\xc1")
    paths = [tmp_path / "missing", tmp_path / "damaged", write_journal(tmp_path, rows[::-1])]
    expected = {
        (b"free", b"o", 0): rows[0],
        (b"free", b"o", 1): rows[1],
        (b"free", b"p", 0): rows[2],
        (b"free", b"elsewhere", 5): rows[0],
        (b"bound", b"o", 0): rows[3],
        (b"bound", b"o", 1): None,
        (b"bound", b"elsewhere", 0): None,
        (b"failed", b"o", 0): None,
    }
    with closing(JournalIndex(paths)) as index:
        assert [*map(index.find_by_number, range(6))] == [*rows, None]
        assert {key: index.find_item(CallResultKey(*key)) for key in expected} == expected


def test_secret_is_concealed_and_its_row_is_ignored_once_it_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", SECRET)
    path = write_journal(tmp_path, [*make_call(result=SECRET).to_rows(), make_row(1)])
    assert SECRET.encode() not in path.read_bytes()
    with closing(JournalIndex([path])) as index:
        assert pickle.loads(index.find_by_number(0).pickled) == SECRET
    monkeypatch.setenv("SERVICE_API_KEY", SECRET[::-1])
    with closing(JournalIndex([path])) as index:
        assert [*map(index.find_by_number, (0, 1))] == [None, make_row(1)]


def test_result_ids_have_63_bits():
    assert max(make_result_id(bytes([n])).bit_length() for n in range(50)) == 63
