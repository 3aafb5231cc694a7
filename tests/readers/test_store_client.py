"""Retries, metadata, errors and range reads of remote stores, with mock file systems."""

import errno
import gzip
import hashlib
import io
import json
import random
import zlib
from concurrent.futures import Future
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from direct_reading import NO_WARNINGS, format_of, raises, read_split
from fake_stores import MockFiles, connect, failure, make_store, s3_failure
from fsspec import AbstractFileSystem
from msgspec.structs import replace

from map_reduce.errors import (
    CredentialsError,
    InputChangedError,
    InputMissingError,
    InputUnreadableError,
)
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import FileText, FileTexts, Storage, TextFormat
from map_reduce.readers import split_reader
from map_reduce.readers.storage import (
    file_status,
    range_reader,
    remote,
    shared_ranges,
    store_errors,
    timeouts,
)
from map_reduce.readers.storage import store as store_module
from map_reduce.readers.storage.file_status import StoredFile, strong_version, version_checksum
from map_reduce.readers.storage.range_reader import RemoteFile
from map_reduce.readers.storage.store import RemoteStore, S3Store
from map_reduce.readers.storage.store_errors import FolderError, describe_store_error, read_error
from map_reduce.readers.storage.web_store import WebStore
from map_reduce.util.running_task import DOWNLOADS

pytestmark = NO_WARNINGS

DATA = bytes(range(100))
INFO = {"type": "file", "size": 100, "ETag": '"v1"'}
SPLIT = FileText("x://b/f", 0, 100, 0, 100, 0, TextFormat(), version_checksum(INFO))
SPLIT_FROM_5 = replace(SPLIT, start=5)


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """Replace the clock with one that advances only by the recorded pauses."""
    recorded = []
    clock = SimpleNamespace(sleep=recorded.append, monotonic=lambda: 1000 + sum(recorded))
    monkeypatch.setattr(store_module, "time", clock)
    monkeypatch.setattr(range_reader, "time", clock)
    return recorded


@pytest.fixture
def files(monkeypatch):
    """Serve every URL from one mock file system, in small ranges."""
    files = MockFiles(data=DATA, ranges=[], info=Mock(return_value=INFO))

    def cat_file(path, start, end):
        files.ranges.append((start, end))
        return files.data[start:end]

    files.cat_file = cat_file
    files.get_file = lambda path, target: Path(target).write_bytes(files.data)
    monkeypatch.setattr(remote, "get_connections", lambda *_: connect(files))
    for name, value in {
        "RANGE_BYTES_MIN": 2,
        "RANGE_BYTES_MAX": 20,
        "FOOTER_BYTES": 10,
        "PREFETCH_FILES": 2,
        "_prefetched": {},
    }.items():
        monkeypatch.setattr(range_reader, name, value)
    return files


@pytest.fixture
def downloads(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_ranges, "evict_downloads", lambda folder, size: size < 50)
    token = DOWNLOADS.set(tmp_path / "downloads")
    yield DOWNLOADS.get()
    DOWNLOADS.reset(token)


def test_retry_schedule_depends_on_error_and_store(pauses):
    delays = [*timeouts.RETRY_DELAYS_S]
    fast = {"fails_fast": True}
    for error, settings, expected in [
        (TimeoutError(), {}, delays),
        (OSError(), {"retries_itself": True}, delays[:1]),
        (OSError(), fast, delays),
        (TimeoutError(), fast, []),
        (OSError(errno.ECONNREFUSED, ""), fast, delays[:1]),
        (OSError("Connection refused"), fast, delays[:1]),
        (failure(retry_after=20), {}, [20] * 6),
        *((failure(status=status), {}, delays) for status in (399, 408, 425, 429, 500)),
        *(
            (error, {}, [])
            for error in (
                failure(status=400),
                failure(code=499),
                failure(response=SimpleNamespace(status_code=404)),
                OSError(errno.EINVAL, ""),
                InputChangedError("x"),
            )
        ),
        *(
            (kind(), {}, [])
            for kind in (
                MemoryError,
                FileNotFoundError,
                PermissionError,
                IsADirectoryError,
                NotADirectoryError,
                ImportError,
                TypeError,
                ValueError,
                NotImplementedError,
                named("TooManyRedirects"),
                named("NoCredentials"),
            )
        ),
    ]:
        pauses.clear()
        store = make_store()
        vars(store).update(settings)
        with pytest.raises(type(error)) as caught:
            store.call_with_retries(Mock(side_effect=error))
        assert (caught.value, pauses) == (error, expected)
    assert (
        make_store(get=Mock(side_effect=[failure(retry_after=0.001), OSError(), 7])).call("get")
        == 7
    )
    assert pauses == [delays[0]] * 2


def named(name):
    return type(name, (Exception,), {})


def test_pending_request_is_only_the_first_try():
    pending = Mock(wait=Mock(side_effect=OSError))
    assert make_store().retry(lambda: SimpleNamespace(wait=lambda: 7), pending) == 7
    assert pending.wait.call_count == 1
    with raises("'x://other', after several tries"):
        make_store().retry(lambda: pending, address="x://other")


def test_credentials_count_as_expired_only_if_file_was_found(files):
    files.cat_file = Mock(side_effect=failure(status=401))
    with raises("no access") as caught:
        remote.open_store(SPLIT.path, Storage()).head(5)
    assert caught.type is InputUnreadableError
    with raises("expired", kind=CredentialsError):
        remote.open_store_for_file(replace(SPLIT, storage=Storage("x://b/full"))).head(5)
    files.cat_file.assert_called_with("b/full", start=0, end=5)


def test_store_errors_are_classified():
    for errors, kind, is_transient, message in [
        (
            [
                s3_failure(400, "ExpiredToken"),
                named("NoCredentials")(),
                failure(FileNotFoundError, failure(status=401)),
            ],
            CredentialsError,
            True,
            "expired",
        ),
        (
            [FileNotFoundError(), failure(status=404), failure(status=410)],
            InputMissingError,
            False,
            "no file",
        ),
        ([s3_failure(403, "InvalidObjectState")], InputUnreadableError, False, "archived"),
        ([failure(status=407), named("ProxyError")()], InputUnreadableError, True, "no_proxy"),
        ([PermissionError(), failure(status=403)], InputUnreadableError, False, "no access"),
        ([ValueError()], InputUnreadableError, False, "Correct the address"),
        ([failure(retry_after=500)], InputUnreadableError, True, "another 500 s"),
        (
            [TimeoutError(), named("ReadTimeoutError")()],
            InputUnreadableError,
            True,
            "': no answer within 60 s",
        ),
    ]:
        for error in errors:
            found = read_error("https://host.invalid/f?sig=hunter22", error, Storage(), 1, (401,))
            assert (type(found), store_errors.is_transient_error(found)) == (kind, is_transient)
            assert isinstance(found.__cause__, OSError) == (kind is InputUnreadableError)
            assert message in str(found)
            assert "hunter22" not in str(found)
    for scheme, hint in {
        "http": ".netrc",
        "HTTPS": ".netrc",
        "hdfs": "kinit",
        "s3": "anon",
        "s3a": "anon",
        "gs": "variable NAME",
    }.items():
        assert hint in str(read_error(f"{scheme}://b/f", PermissionError(), Storage(), 1))


def test_error_description_hides_secret_options():
    storage = Storage(
        options=json.dumps({"region_name": "the-region", "a": {"b": ["Bearer hunter22"]}})
    )
    text = describe_store_error(OSError("in\n the-region hunter22"), storage)
    assert text.startswith("in the-region ")
    assert "hunter22" not in text
    for error, expected in [
        (OSError(), "OSError"),
        (named("TooManyRedirects")(), "too many redirects"),
        (OSError("Max retries exceeded ('[Errno -2] unknown')"), "[Errno -2] unknown"),
        (OSError("a [Errno 2] b\n\tat java"), "a [Errno 2] b"),
    ]:
        assert describe_store_error(error, storage) == expected


def test_store_is_chosen_by_scheme(files, monkeypatch):
    assert [
        type(remote.open_store(f"{scheme}://b/f", Storage())) for scheme in ("S3A", "https", "gs")
    ] == [S3Store, WebStore, RemoteStore]
    assert remote.open_store("GS://B/F", Storage()).address == "gs://B/F"
    for address, error, message in [
        ("s3://a:b@c/f", None, "cannot contain keys"),
        ("ftp://a:b#c@d/f", None, "%23"),
        ("memory://f", None, "memory of this process"),
        ("gs://b", ImportError(), "gcsfs"),
        ("x://b", ImportError("why"), "x:// (why)"),
        ("hdfs://b", OSError("libjvm"), "hdfs-native"),
        ("hdfs://b", OSError("why"), "'hdfs://b': why"),
    ]:
        monkeypatch.setattr(remote, "get_connections", Mock(side_effect=error))
        with raises(message):
            remote.open_store(address, Storage())


def test_only_object_stores_list_recursively():
    for scheme, prefix, method, keywords in [
        ("gs", "p", "find", {"prefix": "p"}),
        ("s3", "", "find", {}),
        ("s3", None, "ls", {}),
        ("x", "p", "ls", {}),
    ]:
        lister = Mock(return_value={"b/f": INFO} if method == "find" else [INFO])
        assert make_store(f"{scheme}://b", **{method: lister}).listing("", prefix) == [INFO]
        lister.assert_called_once_with("/", detail=True, **keywords)
    files = type("GlobOnly", (MockFiles,), {"ls": AbstractFileSystem.ls})(
        glob=lambda path, detail: [path]
    )
    assert make_store("x://b/*", files=files).listing("b") == ["b/*"]
    assert [make_store(f"x://{name}").is_pattern() for name in "*?[a"] == [True, True, True, False]


def test_listing_that_can_omit_keys_falls_back_to_folders():
    for key, responses, expected in [
        ("b/d/f", [], "find"),
        ("b/d/e/", [], "find"),
        ("b/d/e/f", [FileNotFoundError], "find"),
        ("b/d/e/f", [PermissionError], "find"),
        ("b/d/e/f", [{}, {}], "find"),
        ("b/d/e/f", [{}, {"Status": "x"}], "ls"),
        ("b/d/e/f", [{}, OSError], "ls"),
    ]:
        store = make_store(
            "s3://b/d",
            S3Store,
            find=Mock(return_value={key: "find"}),
            ls=Mock(return_value=["ls"]),
            call_s3=Mock(side_effect=responses),
        )
        assert store.listing("b/d", "") == [expected]
    assert store.files.call_s3.mock_calls[0] == call("head_object", Bucket="b", Key="d/e")


def test_folder_marker_is_not_a_file():
    store = make_store("gs://b/f", info=Mock(return_value=INFO))
    store.files.find.side_effect = [
        [{"name": "b/f"}, {"name": "b/f2"}],
        PermissionError,
        [{"name": "b/f"}, {"name": "b/f/a"}],
        named("NoCredentials"),
    ]
    store.check_not_folder()
    store.check_not_folder()
    for kind in (FolderError, CredentialsError):
        with pytest.raises(kind):
            store.check_not_folder()
    store = make_store(
        "x://b/f/", info=lambda path: {"type": "directory"} if path == "b/f/" else INFO
    )
    store.check_not_folder()
    assert [store.is_folder("b/f/"), store.is_folder("g")] == [True, False]
    with raises("'x://b/f/*'", kind=FolderError):
        store.stat()


def test_changed_remote_file_is_detected_after_each_download(files):
    for info, kind, message in [
        (FileNotFoundError, InputMissingError, "it existed"),
        (INFO | {"size": 101}, InputChangedError, "had 100 bytes and now has 101"),
        (INFO | {"size": 9}, InputChangedError, "now has 9"),
        (INFO | {"ETag": "v2"}, InputChangedError, "rewritten"),
    ]:
        files.info.side_effect = [INFO, info]
        file = RemoteFile(SPLIT_FROM_5)
        file.check_unchanged(SPLIT_FROM_5)
        file.check_unchanged(SPLIT_FROM_5)
        assert file.read() == DATA[5:]
        with raises(message, kind=kind):
            file.check_unchanged(SPLIT_FROM_5)
    assert make_store(info=lambda path: INFO).check(replace(SPLIT, ending=0)).version == "v1"


def test_failed_range_reports_the_real_cause(files):
    for response, info, kind, message in [
        (b"x", INFO, InputUnreadableError, "1 bytes instead of 2"),
        (b"xyz", PermissionError, InputUnreadableError, "3 bytes instead"),
        (b"", INFO | {"size": 0}, InputChangedError, "now has 0"),
        (FileNotFoundError, INFO, InputMissingError, "it existed"),
    ]:
        files.cat_file = Mock(side_effect=[response] * 9)
        files.info.side_effect = [info]
        with raises(message, kind=kind):
            RemoteFile(SPLIT).read()


def test_s3_needs_no_extra_check_if_all_ranges_match():
    other = INFO | {"ETag": "v2"}
    for infos, checks in [
        ([INFO, INFO], 0),
        ([other, INFO], 1),
        ([INFO, other], 1),
        ([INFO | {"size": 9}], 1),
        ([], 1),
    ]:

        async def get(path, start, end, infos=infos):
            return DATA[start:end], infos.pop(0)

        store = make_store(
            "s3://b/f", S3Store, _object_range=get, object_info=Mock(return_value=INFO)
        )
        while infos:
            assert store.range(2, 5, SPLIT).wait() == DATA[2:5]
        assert store.check_ranges(SPLIT).version == "v1"
        assert store.files.object_info.call_count == checks


def test_remote_file_reads_like_a_local_file(files):
    rng = random.Random(0)
    file = RemoteFile(replace(SPLIT, end=90))
    local = io.BytesIO(DATA[:90])
    for _ in range(200):
        offset = rng.randrange(105)
        size = rng.randrange(12)
        if rng.random() < 0.3:
            assert file.seek(offset) == local.seek(offset)
        assert file.read(size) == local.read(size)
        assert file.read_at(offset, size) == DATA[offset : offset + size]
    assert all(start < end for start, end in files.ranges)


def test_range_size_follows_download_time_and_restarts_after_seek(files, pauses):
    with RemoteFile(SPLIT_FROM_5) as file:
        file.read(2)
        assert file.read_at(5, 2) == DATA[5:7]
        assert files.ranges == [(5, 7)]
        file.read(8)
        assert files.ranges == [(5, 7), (7, 15), (15, 35)]
        for seconds, size in [(9, 20), (5, 5), (9, 5)]:
            pauses.append(seconds)
            file.read(size)
        file.read(2)
        file.seek(80)
        file.read()
    assert files.ranges[3:] == [
        (35, 40),
        (40, 45),
        (45, 47),
        (47, 55),
        (80, 82),
        (82, 90),
        (90, 100),
    ]


def test_unneeded_read_ahead_is_cancelled(files, monkeypatch):
    cancel = Mock()
    monkeypatch.setattr(Future, "cancel", cancel)
    with RemoteFile(SPLIT) as file:
        file.read(3)
        file.seek(50)
        file.read(3)
        assert cancel.call_count == 1
    assert cancel.call_count == 2


def test_table_footer_is_checked_and_downloaded_once_per_node(files, downloads):
    whole = replace(SPLIT, format=format_of("table"))
    for split in (replace(whole, end=50), replace(whole, start=50)):
        file = RemoteFile(split)
        assert file.read_at(92, 99) == DATA[92:]
        assert (files.ranges, files.info.call_count) == ([(90, 100)], 1)
    files.info.return_value = INFO | {"ContentEncoding": "gzip"}
    assert file.read_shared(range(9), 0, 9) == b""
    file = RemoteFile(whole)
    file.check_unchanged(whole)
    assert file.is_encoded


def test_shared_range_is_specific_to_file_version_and_bounds(downloads):
    download = Mock(side_effect=lambda whole: DATA[whole.start : whole.stop])
    changes = [
        {},
        {"path": "g"},
        {"storage": Storage("g")},
        {"file_size": 1},
        {"file_mtime_ns": 1},
        {"ending": 1},
    ]
    for change, whole in product(changes * 2, [range(10, 20), range(10, 30), range(5, 20)]):
        shared = shared_ranges.SharedRanges(replace(SPLIT, **change))
        assert shared.read(whole, 15, 9, download) == DATA[15 : min(24, whole.stop)]
    for path in downloads.iterdir():
        path.unlink()
    assert shared.read(whole, 15, 9, download) == shared.read(range(99), 0, 9, download) == b""
    assert (
        shared.read(range(9), 0, 9, Mock(side_effect=MemoryError))
        == shared.read(range(9), 0, 9, download)
        == b""
    )
    assert download.call_count == 18


def test_small_files_are_prefetched_in_order_and_released(files):
    splits = [replace(SPLIT, path=f"x://b/{number}") for number in range(5)]
    opened = [
        (split, split_reader.open_split(split).read(2))
        for split in split_reader.files_in_split(FileTexts.of(splits))
    ]
    assert opened == [(split, DATA[:2]) for split in splits]
    assert files.ranges == [(0, 2)] * 5
    upcoming = range_reader.prefetch(splits)
    range_reader.open_remote_file(next(upcoming))
    assert [*range_reader._prefetched] == splits[1:3]
    upcoming.close()
    assert not range_reader._prefetched


def test_encoded_file_is_downloaded_whole(files):
    text = b"line\n" * 99
    files.data = zlib.compress(text).ljust(100, b"\0")
    files.info.return_value = INFO | {"ContentEncoding": "deflate"}
    assert read_split(SPLIT) == [*enumerate(["line"] * 99)]
    for part in (SPLIT_FROM_5, replace(SPLIT, end=9), replace(SPLIT, text_end=9)):
        with raises("cannot be read in parts"):
            read_split(part)
    files.data = gzip.compress(text).ljust(100, b"\0")
    files.info.return_value = INFO | {"ContentEncoding": "gzip"}
    assert b"".join(remote.read_remote_file("x://b/f")) == text
    assert b"".join(remote.read_remote_file("x://b/f.gz")) == files.data
    assert read_split(replace(SPLIT, start=5, end=9, text_start=5, text_end=10)) == [(1, "line")]


def test_versions_come_from_the_strongest_metadata():
    mark = int.from_bytes(hashlib.blake2b(b"v", digest_size=7).digest(), "big")
    strong = ["ETag", "etag", "generation", "md5Hash", "blob_id", "xet_hash"]
    for name in [
        *strong,
        "Last-Modified",
        "LastModified",
        "last_modified",
        "mtime",
        "modified",
        "modificationTime",
        "modification_time",
        "updated",
        "created",
    ]:
        info = {"ETag": "", name: '"v"'}
        assert (version_checksum(info), strong_version(info)) == (
            mark,
            "v" if name in strong else "",
        )
    weak = {"mtime": 1, "LastModified": 1, "ETag": 'W/"v"'}
    assert (
        version_checksum(weak),
        strong_version(weak),
        version_checksum({}),
        strong_version({"fileId": 1}),
    ) == (mark, "", 0, "")
    assert strong_version({"fileId": 1, "modificationTime": 2}) == "1 2"
    assert file_status.status_from_listing("a", INFO) == StoredFile(
        "a", 100, SPLIT.ending, is_listed=True, version="v1"
    )
    assert file_status.status_from_info("a", INFO | {"contentEncoding": "gzip"}) == StoredFile(
        "a", None, SPLIT.ending, False, encodings=("gzip",)
    )


def test_version_digest_omits_only_credentials_and_signatures():
    file = StoredFile("a", 5, 0, encodings=("gzip",), redirect="r?signature", version="v")
    hidden = dict.fromkeys(
        [
            "key",
            "secret",
            "token",
            "password",
            "aws_access_key_id",
            "aws_secret_access_key",
            "aws_session_token",
            "account_key",
            "sas_token",
            "client_secret",
        ],
        "x",
    )
    options = json.dumps({"headers": 1, **hidden, "client_kwargs": {"endpoint_url": 2, **hidden}})
    public = {"headers": 1, "client_kwargs": {"endpoint_url": 2}}
    expected = digest_of(ascii((("a", public, "r"), "v", 5, ("gzip",))).encode())
    assert file_status.version_digest(file, Storage(options=options)) == expected


def test_only_listed_s3_keys_are_literal():
    storage = Storage("u", '{"a":1}')
    changed = {}
    for address, is_listed in product(
        ["s3a://b/f?versionId=1", "s3://b/f", "gs://b/f?versionId=1"], [False, True]
    ):
        found = file_status.get_storage_options(
            StoredFile(address, 0, 0, is_listed=is_listed), storage
        )
        if found != storage:
            changed[address, is_listed] = found
    assert changed == {("s3a://b/f?versionId=1", True): Storage("u", '{"a":1,"literal_keys":true}')}


def test_empty_remote_file_needs_no_request(files):
    assert read_split(replace(SPLIT, end=0, file_size=0)) == []
    assert not files.ranges


def test_footer_is_fetched_directly_without_download_folder(files):
    file = RemoteFile(replace(SPLIT_FROM_5, format=format_of("table")))
    assert [file.read_at(96, 2), file.read_at(90, 10)] == [DATA[96:98], DATA[90:]]
    assert files.ranges == [(90, 100)]


def test_async_file_system_is_called_through_its_coroutines():
    async def cat_file(path, start, end):
        return path, start, end

    store = make_store(async_impl=True, _cat_file=cat_file)
    assert store.head(5) == ("b/f", 0, 5)
    assert store.retries_itself


def test_download_reports_file_size_as_progress(tmp_path):
    store = make_store()
    store.start_request = Mock(return_value=SimpleNamespace(wait=lambda: INFO))
    assert store.download(tmp_path / "f") == ()
    progress = store.start_request.mock_calls[0].kwargs["progress"]
    assert progress() == 0
    (tmp_path / "f").write_bytes(b"abc")
    assert progress() == 3


def test_store_that_validates_each_response_needs_no_status(files, monkeypatch):
    monkeypatch.setattr(RemoteStore, "check", WebStore.check)
    assert read_split(replace(SPLIT, format=format_of("bytes"))) == [(0, DATA)]
