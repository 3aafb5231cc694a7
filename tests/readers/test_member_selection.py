"""Selection of files and archive members by their names and first bytes."""

import gzip
import io
import json
from functools import partial

import pytest
from direct_reading import (
    NO_WARNINGS,
    format_of,
    make_tar,
    make_zip,
    parse_values,
    raises,
    warns_once,
    with_warnings,
)

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.archive_members import choose_members
from map_reduce.readers.detection import contents, names
from map_reduce.readers.detection.file_choice import FileSelectionTracker

pytestmark = NO_WARNINGS


def choose(members, pattern="", **options):
    chosen = choose_members(
        io.BytesIO(make_tar(members)), "tar", "f", format_of(**options), pattern
    )
    found = {name: stream.read(999) for name, stream in chosen}
    assert found.items() <= members.items()
    return [*found]


def test_members_without_data_are_skipped_with_a_reason():
    members = {
        "./a": b"\0",
        "d/": None,
        "__MACOSX/a": b"1",
        "d/Thumbs.db": b"1",
        "link": None,
        "d/.git/a": b"1",
        ".empty": b"",
        ".text": b"1\xc3",
        ".gz": gzip.compress(b"1"),
        ".d/binary": b"\0",
        "~$a": b"1",
        ".zip": make_zip({}),
        ".pdf": b"%PDF-",
        ".latin": b"\xe9 ",
    }
    with warns_once(
        "7 files",
        "'link' (links",
        "'d/.git/a' (in a tool",
        "'.d/binary', '~$a', '.zip', '.pdf', '.latin' (hidden",
    ):
        assert choose(members) == ["./a", ".empty", ".text", ".gz"]
    assert choose({".a.csv": b"\xe9 "}, kind="csv", guesses_encoding=True) == [".a.csv"]
    assert choose({".a": b"abc\0"}, separator="\0") == [".a"]
    assert choose({}) == choose({}, "x") == []
    with raises("all files", "'README', '.b'", "'.a.csv'"):
        choose(
            {"README": b"1", ".b": b"1", "empty": b"", ".a.csv": b"\xe9\0"},
            kind="csv",
            guesses_encoding=True,
        )


def test_member_patterns_match_like_file_patterns():
    members = dict.fromkeys(
        ["__MACOSX/a.x", "a.x", "d/b.x", "d/e/c.x", ".h/a.x", "d/.i.x", "Thumbs.db"], b"1"
    )
    for pattern, expected in {
        "*": "a.x d/b.x d/e/c.x",
        "./d/*.x": "d/b.x",
        "d/**/*.x": "d/b.x d/e/c.x",
        "d/**": "d/b.x d/e/c.x",
        "e/*": "d/e/c.x",
        ".h/*": ".h/a.x",
        ".*": "d/.i.x",
        "Thumbs.db": "Thumbs.db",
    }.items():
        assert choose(members, pattern) == expected.split(), pattern
    with pytest.raises(InputUnreadableError, match=r"such as 'a.x', .*'d/.i.x'$"):
        choose(members, "d")
    with warns_once("2 files", "'Thumbs.db' (a system file", "'l.db' (links"):
        assert choose(members | {"l.db": None, "._a.db": b"1"}, "*.db") == []
    for pattern in ("*", "README.txt"):
        assert choose({"README.txt": b"1"}, pattern, kind="csv") == ["README.txt"]
    with pytest.raises(InputUnreadableError, match="suggest another kind"):
        choose({"README.txt": b"1"}, "*.txt", kind="csv")


def test_unknown_files_are_suspicious_only_beside_tables():
    for kind, files, skipped, suspicious in [
        ("csv", "a b", "", ""),
        ("json", "a.json b.json", "", ""),
        ("json", "a.json b", "", "'b'"),
        ("json", "a.jsonl b.json c.md", "c.md", "'b.json'"),
        ("csv", "a.csv.1.gz b c.zip d.json e.md", "d.json e.md", "'b'"),
        ("array", "a.json b.csv", "b.csv", "'b.csv'"),
        ("csv", "a.csv b.jsonl.gz", "b.jsonl.gz", "'b.jsonl.gz'"),
        ("csv", "a.csv datapackage.json", "datapackage.json", ""),
        ("detected", "a.json b.csv c.jsonl", "", ""),
        ("", "README", "", ""),
        ("grouped", "README readme.csv a", "", "'README'"),
        ("csv", "z.csv a b c d e f", "", "'a', 'b', 'c', 'd', 'e' and 1 more"),
    ]:
        tracker = FileSelectionTracker(kind)
        assert [name for name in files.split() if not tracker.accepts(name)] == skipped.split()
        check = partial(tracker.check, "f", "Hint")
        if suspicious:
            with pytest.raises(InputUnreadableError, match=f": {suspicious}. Hint$"):
                check()
        else:
            assert len(with_warnings(check)[1]) == bool(skipped), files


def test_names_are_classified():
    for predicate, matching, others in [
        (names.is_system_file, "._a .DS_Store Desktop.ini Thumbs.db", ".a a.db"),
        (names.is_hidden_name, ".a ~$a", "~a _a"),
        (
            names.is_readme,
            "d/Read_me-1.txt licence LICENSE.md NOTICE COPYING",
            "readme.d/a notice readmes xreadme license.csv",
        ),
        (names.is_document, "README a.MD a.yml a.html", "a.txt"),
        (names.is_archive_name, "a.ZIP a.tar a.tar.gz a.tgz a.tbz2", "a.gz a.zip.txt"),
        (partial(names.is_accidental_match, "Thumbs.db"), "* *.* T*", "*.db Th*"),
        (partial(names.is_accidental_match, "._a.csv"), ".* *.csv", "._*"),
    ]:
        assert [*filter(predicate, f"{matching} {others}".split())] == matching.split()
    for format, extensions in {
        "csv": "CSV tsv.gz tab.zst psv.lz4",
        "jsonl": "jsonl.xz ndjson.bz2",
        "json": "json geojson",
        "excel": "xlsx xlsm xls",
        "parquet": "parquet pq arrow feather",
        "": "gz csv.txt",
    }.items():
        assert {names.detect_format_from_name(f"a.{one}") for one in extensions.split()} == {format}
    assert names.have_same_format(["a.csv", "b.tsv"])
    assert not any(map(names.have_same_format, [["a.csv", "a"], ["a", "a.md"], ["a.md", "README"]]))


def test_first_data_file_determines_format():
    for first, expected in [
        (("README", "csv"), "json"),
        (("d/.a", "csv"), "json"),
        (("a", "lines"), "json"),
        (("a", "csv"), "csv"),
        ((".a.csv", "csv"), "csv"),
        (("README", ""), ""),
    ]:
        assert contents.detect_format_from_files([first, ("b", "json")]) == expected
    assert contents.detect_format_from_files([("README", "csv"), ("a", "lines")]) == "csv"
    assert contents.detect_format_from_files([]) == "lines"
    for notes, expected in [(contents.FILES_MAX - 1, "csv"), (contents.FILES_MAX, "lines")]:
        assert (
            contents.detect_format_from_files([("a", "lines")] * notes + [("b", "csv")]) == expected
        )
    heads = [b"PAR1", b"ARROW1", b"PK\3\4xl/workbook", b"PK\3\4", b"xl/workbook"]
    assert [*map(contents.detect_binary_format, heads)] == ["parquet", "parquet", "excel", "", ""]


def test_pipe_format_is_detected_from_contents():
    row = {"a": "café", "b": "1"}
    for data in (
        json.dumps([row, row]).encode("utf-16"),
        f"{json.dumps(row)}\n" * 2,
        b"# note\na,b\ncaf\xe9,1\ncaf\xe9,1\n",
    ):
        assert parse_values(data, format_of("detected")) == [row, row]
    assert parse_values(b"a\n\xe9\n", format_of("detected", "cp1251")) == [{"a": "й"}]
