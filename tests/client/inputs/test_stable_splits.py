"""Which changes to an input alter the digests of a cached job's splits."""

import csv
import gzip
import io
import json
import os
import pickle
import sqlite3
import sys
import threading
import zipfile
from contextlib import closing
from datetime import date
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce import Csv, Files, JsonArray, JsonLines, Parquet, TextRecords, WholeFiles
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.kinds import ItemInput, RingInput
from map_reduce.client.inputs.splitter import InputSplitter
from map_reduce.client.inputs.stable import (
    content_chunking,
    file_splits,
    item_splits,
    metadata_cache,
)
from map_reduce.errors import InputUnreadableError
from map_reduce.messages import BlockRef, BlockText, FileTexts, FileVisibility, PartItems
from map_reduce.messages.identifiers import UNCHECKED, Address, Member
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.split_reader import files_in_split, read_text_streams
from map_reduce.readers.storage import checksums
from map_reduce.readers.storage.file_status import strong_version


@pytest.fixture(autouse=True)
def small_parts(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    monkeypatch.setattr(content_chunking, "FIRST_PART_BYTES", 4096)
    monkeypatch.setattr(content_chunking, "THREAD_BYTES_MIN", 4096)


@pytest.fixture
def settled(monkeypatch):
    """Treat all files as old enough to cache. Tests must then modify them with ``rewrite``."""
    monkeypatch.setattr(content_chunking, "_is_old_enough_to_cache", lambda *_: True)


@pytest.fixture
def hashed(monkeypatch):
    """The names of the files whose bytes the client has hashed."""
    names = []

    def hash_range(file, *arguments):
        names.append(os.path.basename(file.name))
        return checksums.hash_range(file, *arguments)

    monkeypatch.setattr(content_chunking, "hash_range", hash_range)
    return names


class Cluster:
    """A fake session with one node that, like an embedded node, stores blocks without digests."""

    def __init__(self, sees_files=True):
        self.blocks = {}
        self.cluster = SimpleNamespace(items_per_chunk=16)
        self.peers = SimpleNamespace(request=lambda *_: FileVisibility(sees_files))

    def with_retries(self, call):
        return call()

    is_quiet = True

    def listed_members(self):
        return (Member(Address("127.0.0.1", 1), 1),)

    def expect_work(self):
        pass

    def put(self, data):
        name = str(len(self.blocks))
        self.blocks[name] = data
        return BlockRef(name, len(data), UNCHECKED)

    def fetch_block(self, ref, path):
        path.write_bytes(self.blocks[ref.name])
        return path

    def splitter(self, slots=2, stable=True):
        return InputSplitter(self, slots, self.put, lambda: None, numbered=False, stable=stable)


def split(data, slots=2, sees_files=True, skip=False):
    splitter = Cluster(sees_files).splitter(slots)
    source = data if isinstance(data, ItemInput | RingInput) else describe_input(data, skip)
    result = splitter.split([splitter.prepare(source, keep_sample=False)])
    assert len(result.contents) == len(result.splits)
    return result


def digests(data, **options):
    return [content.digest for content in split(data, **options).contents]


def records(result):
    return [
        pair
        for each in result.splits
        for file in files_in_split(each)
        for text in read_text_streams(file)
        for numbers, values, _ in get_record_kind(text.format).read(
            text.lines(), text.pieces, text.first_line
        )
        for pair in zip(numbers, values, strict=True)
    ]


def lines(count, first=0):
    return "".join(f"line {number:06}\n" for number in range(first, first + count))


def write(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def rewrite(path, text):
    """Overwrite a file in place so that its ctime changes, but its mtime does not."""
    old = path.stat()
    while path.stat().st_ctime_ns == old.st_ctime_ns:
        os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
    write(path, text)
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))


def csv_text(count):
    text = io.StringIO()
    rows = [("n", "text"), *((n, f'a\n"{n}"\nb') for n in range(count))]
    csv.writer(text, delimiter=";").writerows(rows)
    return text.getvalue()


KINDS = {
    "lines": (Files, lines),
    "UTF-16": (Files, lambda count: lines(count).encode("utf-16")),
    "CSV": (Csv, csv_text),
    "JSON": (JsonLines, lambda count: "".join(f'{{"n": {n}}}\n' for n in range(count))),
    "records": (
        lambda path: TextRecords(path, begin="at"),
        lambda count: "".join(f"at {n}\n more\n more\n" for n in range(count)),
    ),
}


@pytest.mark.parametrize("name", KINDS)
def test_appending_to_file_changes_only_last_existing_split(name, tmp_path, monkeypatch):
    kind, make = KINDS[name]
    path = write(tmp_path / "log", make(3000))
    before = digests(kind(path))
    write(path, make(5000))
    after = split(kind(path), slots=64)
    assert 3 < len(before) < len(after.splits)
    assert [content.digest for content in after.contents[: len(before) - 1]] == before[:-1]
    assert after.contents[len(before) - 1].digest != before[-1]
    monkeypatch.setattr(content_chunking, "FIRST_PART_BYTES", 1 << 30)
    assert len(records(after)) == 5000
    assert records(after) == records(split(kind(path)))


def test_splits_do_not_depend_on_other_files_or_slot_count(tmp_path):
    log, other = write(tmp_path / "b", lines(3000)), write(tmp_path / "a", lines(30_000, 7))
    alone = split(log, slots=1)
    assert split([other, log], slots=50).splits[-len(alone.splits) :] == alone.splits


def test_renaming_log_file_does_not_change_its_digests(tmp_path):
    log = write(tmp_path / "log", lines(3000))
    before = split(log).contents
    for old, new in zip(before, split(log.rename(tmp_path / "log.1")).contents, strict=True):
        assert old.digest == new.digest
        assert old.place != new.place
        assert new.files == (str(tmp_path / "log.1"),)


def test_files_with_same_prefix_have_different_digests(tmp_path):
    first, second = (write(tmp_path / end, lines(300) + end) for end in "ab")
    assert digests(first) != digests(second)


def test_same_bytes_at_different_line_numbers_have_different_digests(tmp_path):
    before = digests(write(tmp_path / "log", lines(3000)))
    assert not {*before} & {*digests(write(tmp_path / "log", lines(3000).replace(" ", "\n", 1)))}


def test_changed_csv_header_changes_all_split_digests(tmp_path):
    before = digests(Csv(write(tmp_path / "a", csv_text(3000))))
    assert not {*before} & {*digests(Csv(write(tmp_path / "a", "m" + csv_text(3000)[1:])))}


def test_each_format_and_encoding_has_its_own_digest(tmp_path, settled):
    path = write(tmp_path / "a", "[1,2]\n")
    ways = [Files(path), Files(path, encoding="latin-1"), Files(path, errors="replace")]
    ways += [JsonLines(path), JsonArray(path), WholeFiles(path)]
    assert len({digests(way)[0] for way in ways}) == len(ways)


@pytest.mark.parametrize("sees_files", [True, False])
def test_path_affects_digest_only_for_whole_file_input(tmp_path, sees_files):
    paths = [write(tmp_path / name, "same") for name in "ab"]
    assert len({*digests(WholeFiles(*paths), sees_files=sees_files)}) == 2
    assert len({*digests(Files(*paths), sees_files=sees_files)}) == 1


def test_compressed_files_and_json_arrays_are_one_split(tmp_path):
    packed = write(tmp_path / "a.gz", gzip.compress(lines(9000).encode()))
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("a", lines(9000))
    array = JsonArray(write(tmp_path / "a.json", json.dumps([*range(9000)])))
    for data in (packed, tmp_path / "a.zip", array):
        result = split(data, slots=8)
        assert (len(result.splits), len(records(result))) == (1, 9000)


@pytest.mark.long
def test_parquet_split_digests_depend_on_partition_columns(tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    path = write(tmp_path / "year=1" / "a", "")
    parquet.write_table(pa.table({"n": range(5000)}), path, row_group_size=500)
    result = split(Parquet(path))
    before = digests(Parquet(path), slots=9)
    assert len({*before}) == len(result.splits) > 2
    assert records(result) == [(n, {"n": n, "year": 1}) for n in range(5000)]
    assert all(checksums.is_unchanged(content.stamps[0]) for content in result.contents)
    assert digests(Parquet(write(tmp_path / "year=1" / "b", path.read_bytes()))) == before
    moved = write(tmp_path / "year=2" / "a", path.read_bytes())
    assert not {*digests(Parquet(moved))} & {*before}


@pytest.mark.long
def test_tiny_files_share_splits_only_if_there_are_very_many(tmp_path):
    paths = [write(tmp_path / f"{n:04}", f"{n}\n") for n in range(1500)]
    assert len(digests(paths[:500])) == 500
    result, before = split(paths), {*digests(paths)}
    assert len(before) < 600
    assert [line for _, line in records(result)] == [str(n) for n in range(1500)]
    assert sum(len(content.stamps) for content in result.contents) == 1500
    new = write(tmp_path / "new", "new\n")
    for changed in (paths[1:], [new, *paths], [*paths[:900], new, *paths[901:]]):
        assert 1 <= len({*digests(changed)} - before) <= 3


def test_copies_of_one_file_share_splits_of_a_limited_size(tmp_path):
    last = split([write(tmp_path / "a", "a\n")] * 1024).splits[file_splits.SINGLE_FILES_MAX :]
    assert [len(each.files) for each in last if isinstance(each, FileTexts)] == [256, 256]


def test_unreadable_file_raises_or_has_no_digest_if_skipped(tmp_path):
    files = Files(write(tmp_path / "a", "a\n"), write(tmp_path / "b", b"%PDF-" + bytes(9000)))
    with pytest.raises(InputUnreadableError, match="PDF"):
        split(files)
    assert [content is None for content in split(files, skip=True).contents] == [False, True]


def test_unchanged_files_are_not_read_again(tmp_path, settled, hashed):
    paths = [write(tmp_path / "a", lines(3000)), write(tmp_path / "b", lines(3))]
    first = split(paths)
    hashed.clear()
    assert split(paths) == first
    assert not hashed
    append(paths[1], "more\n")
    assert digests(paths)[-1] != first.contents[-1].digest
    assert hashed == ["b"]
    folder = tmp_path / "cache" / "files"
    assert [path.stat().st_mode & 0o777 for path in (folder, *folder.iterdir())] == [0o700, 0o600]


def test_a_rewrite_with_the_same_inode_size_and_mtime_is_noticed(tmp_path, settled):
    """This is the worst case of copy-and-truncate log rotation, or of a reused inode."""
    path = write(tmp_path / "log", lines(30))
    [before] = split(path).contents
    rewrite(path, lines(30, first=30))
    assert digests(path) != [before.digest]
    assert not checksums.is_unchanged(before.stamps[0])


@pytest.mark.parametrize(("age_s", "is_trusted"), [(-60, False), (0.01, False), (60, True)])
def test_recently_modified_file_is_hashed_again(age_s, is_trusted, tmp_path, hashed, monkeypatch):
    path = write(tmp_path / "log", "a\n")
    now_ns = path.stat().st_ctime_ns + int(age_s * 1e9)
    monkeypatch.setattr(content_chunking, "time", SimpleNamespace(time_ns=lambda: now_ns))
    split(path)
    assert bool(split(path).contents[0].stamps[0].changed_ns) == is_trusted
    assert len(hashed) == (1 if is_trusted else 2)


def test_file_modified_during_hashing_is_reported_as_changed(tmp_path, settled, monkeypatch):
    path = write(tmp_path / "log", "a\n")

    def hash_range(*arguments):
        digest = checksums.hash_range(*arguments)
        rewrite(path, "b\n")
        return digest

    monkeypatch.setattr(content_chunking, "hash_range", hash_range)
    assert not checksums.is_unchanged(split(path).contents[0].stamps[0])


def test_appending_to_file_does_not_invalidate_split_checksums(tmp_path, settled, monkeypatch):
    path = write(tmp_path / "log", lines(3000))
    all_stamps = [content.stamps[0] for content in split(path).contents]
    with monkeypatch.context() as patch:
        patch.setattr(checksums, "hash_range", None)
        assert all(map(checksums.is_unchanged, all_stamps))
    rewrite(path, lines(4000))
    assert all(map(checksums.is_unchanged, all_stamps))
    os.truncate(path, 100)
    assert not any(map(checksums.is_unchanged, all_stamps))
    path.unlink()
    assert not any(map(checksums.is_unchanged, all_stamps))


@pytest.mark.parametrize("damage", ["garbage", "cut off", "row"])
def test_damaged_metadata_cache_is_rebuilt(damage, tmp_path, settled, hashed):
    path, memo = write(tmp_path / "log", lines(3000)), tmp_path / "cache/files/memo.sqlite"
    first = split(path)
    data = memo.read_bytes()
    flipped = data.replace(first.contents[1].stamps[0].digest, bytes(16))
    assert flipped != data
    write(memo, {"garbage": b"x" * 5000, "cut off": data[:5000], "row": flipped}[damage])
    assert split(path) == first
    hashed.clear()
    assert split(path) == first
    assert not hashed


def test_unusable_metadata_cache_does_not_change_splits(tmp_path, settled, monkeypatch):
    path, memo = write(tmp_path / "log", lines(30)), tmp_path / "cache/files/memo.sqlite"
    first = split(path)
    monkeypatch.setattr(metadata_cache, "LOCK_WAIT_S", 0)
    with closing(sqlite3.connect(memo)) as other_run:
        other_run.execute("BEGIN EXCLUSIVE")
        assert split(path) == first
    assert memo.exists()
    monkeypatch.setenv("MR_CACHE_FOLDER", str(path / "below a file"))
    assert split(path) == first
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    assert split(path) == first


@pytest.mark.parametrize("lock", ["EXCLUSIVE", "IMMEDIATE"])
def test_locked_metadata_cache_is_awaited_only_once(tmp_path, monkeypatch, lock):
    monkeypatch.setattr(metadata_cache, "LOCK_WAIT_S", 0.001)
    metadata_cache.store_metadata({b"key": b"old"})
    with closing(sqlite3.connect(tmp_path / "cache/files/memo.sqlite")) as other_run:
        other_run.execute(f"BEGIN {lock}")
        connect = mock.Mock(wraps=sqlite3.connect)
        monkeypatch.setattr(sqlite3, "connect", connect)
        for _ in range(2):
            metadata_cache.store_metadata({b"key": b"lost"})
            metadata_cache.load_metadata([b"key"])
    metadata_cache.store_metadata({b"key": b"new"})
    assert metadata_cache.load_metadata([b"key"]) == {b"key": b"new"}
    assert [call.kwargs["timeout"] for call in connect.call_args_list] == [0.001, 0, 0, 0, 0, 0.001]


def test_metadata_cache_evicts_oldest_entries(tmp_path, monkeypatch):
    monkeypatch.setattr(metadata_cache, "MEMO_BYTES_MAX", 100_000)
    keys = [b"%d" % number for number in range(2000)]
    for start in range(0, 2000, 50):
        metadata_cache.store_metadata(dict.fromkeys(keys[start : start + 50], bytes(500)))
    assert [*metadata_cache.load_metadata([keys[0], keys[-1]])] == [keys[-1]]
    assert (tmp_path / "cache/files/memo.sqlite").stat().st_size < 200_000


def test_appending_to_input_does_not_change_digests_of_earlier_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(file_splits, "BLOCK_BYTES", 100_000)
    path = write(tmp_path / "log", lines(50_000))
    result = split(path, sees_files=False)
    assert {type(each) for each in result.splits} == {BlockText}
    before = [content.digest for content in result.contents]
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_text, args=(lines(70_000),), daemon=True)
    writer.start()
    assert digests(pipe, slots=9)[: len(before) - 1] == before[:-1] != []
    writer.join()


@pytest.mark.parametrize(
    ("info", "is_strong"),
    [
        ({"ETag": '"a"'}, True),
        ({"generation": 5}, True),
        ({"fileId": 7, "modificationTime": 1}, True),
        ({"ETag": 'W/"a"', "Last-Modified": "today"}, False),
        ({"Last-Modified": "today"}, False),
        ({"mtime": 1.5}, False),
    ],
)
def test_only_strong_validators_are_used_as_file_versions(info, is_strong):
    assert bool(strong_version(info)) == is_strong


@pytest.mark.slow
def test_remote_files_are_identified_by_their_versions(tmp_path, monkeypatch):
    pytest.importorskip("moto", reason="of the extra test")
    from loopback_only import loopback_only
    from store_servers import closing_store_connections, s3_server, web_server

    with loopback_only(), closing_store_connections(), s3_server() as s3, web_server() as web:
        web.files["a"] = lines(3).encode()
        before = digests(web.address("a"))
        assert digests(web.address("a")) == before
        web.files["a"] = lines(3, first=3).encode()
        assert digests(web.address("a")) != before

        files = Files("s3://books/logs/*", storage_options=s3.options)
        s3.put("logs/a", lines(3000).encode())
        first = split(files)
        assert len({content.digest for content in first.contents}) > 3
        with monkeypatch.context() as patch:
            patch.setattr(content_chunking, "open_split", None)
            assert split(files, slots=9) == first
        assert records(first) == [*enumerate(lines(3000).splitlines())]
        assert (
            s3.options["secret"].encode() not in (tmp_path / "cache/files/memo.sqlite").read_bytes()
        )
        s3.put("logs/a", lines(3000, first=1).encode())
        assert not {*digests(files)} & {content.digest for content in first.contents}
        monkeypatch.setattr("map_reduce.readers.storage.file_status.strong_version", lambda _: "")
        assert {*split(files).contents} == {None}


@pytest.mark.parametrize("make", [list, iter, dict.fromkeys])
def test_appended_items_change_only_the_last_chunk(make):
    before, after = digests(make(range(5001))), digests(make(range(9000)), slots=32)
    assert after[: len(before) - 1] == before[:-1]
    assert after[len(before) - 1] != before[-1]
    assert len(after) < 200


def test_equal_items_with_different_keys_have_different_digests():
    assert len({*digests([0] * 64)}) == 4
    assert digests({0: 1}) != digests([(0, 1)])


def test_chunk_sizes_respect_batch_size_and_byte_limit(monkeypatch):
    batches = split(ItemInput(range(20_005), False, None, multiple=10)).splits
    assert {each.count % 10 for each in batches[:-1]} == {0}
    assert sum(each.count for each in batches) == 20_005
    monkeypatch.setattr(item_splits, "CHUNK_BYTES_TARGET", 4000)
    items = [f"{n:0100}" for n in range(5000)]
    assert max(each.count for each in split(items).splits) == 32
    before = digests(items)
    items[3000] *= 1000
    assert len({*digests(items)} - {*before}) <= 3


def test_contents_of_iterator_items_affect_digest():
    assert digests([iter([1])]) != digests([iter([2])])


def test_appended_rows_change_only_the_last_chunk():
    pa = pytest.importorskip("pyarrow")
    before, after = (digests(pa.table({"n": range(count)})) for count in (100, 200))
    assert after[: len(before) - 1] == before[:-1] != []
    assert not {*digests(pa.table({"m": range(100)}))} & {*before}


def test_stored_input_has_same_digests_as_original():
    stored = Cluster().splitter().store(describe_input(iter(range(100))))
    assert digests(stored) == digests(range(100))


def test_blocks_in_ring_have_digests_only_if_they_contain_plain_data(tmp_path):
    def content(data):
        cluster = Cluster()
        splits = cluster.splitter(stable=False).store(describe_input(data)).splits
        assert split(RingInput(splits)).contents == (None,)
        return split(RingInput(splits, (), cluster.fetch_block)).contents[0]

    assert content([date(2020, 1, 1)]) == content([date(2020, 1, 1)]) != content([date(2020, 1, 2)])
    assert content(write(tmp_path / "a", "a\n")) != content(write(tmp_path / "a", "b\n"))
    assert content([SimpleNamespace()]) is None


def test_result_part_has_digest_only_if_it_contains_plain_data():
    plain, other = pickle.dumps(([1], [2])), pickle.dumps(([1], [SimpleNamespace()]))
    parts = [PartItems(plain * 2, None, 2, index) for index in (None, 0)]
    *known, unknown = split(RingInput((*parts, PartItems(plain + other, None, 2)))).contents
    assert known[0].digest != known[1].digest
    assert unknown is None
