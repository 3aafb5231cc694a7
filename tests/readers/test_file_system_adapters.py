"""Connections, S3 and HDFS workarounds, and writes to stores, with mock file systems."""

import io
import sys
from concurrent.futures import Future
from functools import partial
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import fsspec
import pytest
from direct_reading import NO_WARNINGS, raises
from fake_stores import MockFiles, make_store, run, s3_failure
from fsspec.caching import ReadAheadCache

from map_reduce.messages.splits import Storage
from map_reduce.readers.storage import (
    conditional_writes,
    connections,
    file_systems,
    hdfs,
    s3,
    uploads,
)
from map_reduce.readers.storage.store import S3Store

pytestmark = NO_WARNINGS


class S3Files(s3.S3Mixin, MockFiles):
    pass


def s3_store(*responses, method="call_s3"):
    send = Mock(side_effect=responses)
    return make_store("s3://b/f", S3Store, S3Files(**{method: send})), send


def test_each_scheme_gets_its_workarounds(monkeypatch):
    class Plain:
        async_impl = False
        cat_file = fsspec.AbstractFileSystem.cat_file

        def open(self, path, mode):
            file = io.BytesIO(b"012345")
            file.cache = self.cache = ReadAheadCache(99, None, 6)
            return file

    bases = dict.fromkeys(["s3", "s3a", "webhdfs", "viewfs", "hf"], Plain)
    for scheme, attributes in {
        "hdfs": {"__module__": "hdfs_native.fsspec"},
        "gs": {"async_impl": True},
        "ftp": {"cat_file": None},
    }.items():
        bases[scheme] = type("Base", (Plain,), attributes)
    monkeypatch.setattr(fsspec, "get_filesystem_class", bases.__getitem__)
    find = file_systems.file_system_class.__wrapped__
    for scheme, mixin in {
        "s3": s3.S3Mixin,
        "s3a": s3.S3Mixin,
        "s3n": s3.S3Mixin,
        "webhdfs": hdfs.WebHdfsMixin,
        "hdfs": hdfs.NativeHdfsMixin,
        "viewfs": hdfs.LibhdfsMixin,
        "gs": Plain,
        "ftp": Plain,
    }.items():
        assert find(scheme).__bases__[0] is mixin
    files = find("hf")()
    assert (
        files.cat_file("f", 2, 4),
        files.cat_file("f", 2),
        files.cat_file("f", 0, 0),
        files.cache.blocksize,
    ) == (b"23", b"2345", b"", 0)


def test_connections_are_cached_by_options_process_and_environment(monkeypatch):
    kind = Mock(
        side_effect=dict, _get_kwargs_from_urls=lambda address: {"host": address, "port": 1}
    )
    process = SimpleNamespace(environ={"A": "1"}, getpid=lambda: 1)
    monkeypatch.setattr(connections, "file_system_class", Mock(return_value=kind))
    monkeypatch.setattr(connections, "os", process)
    get = partial(connections.get_connections, "x", "h", Storage(options='{"port":2}'))
    try:
        assert get().first == {
            "host": "h",
            "port": 2,
            "skip_instance_cache": True,
            "use_listings_cache": False,
        }
        for change in (
            partial(process.environ.update, A="2"),
            partial(setattr, process, "getpid", lambda: 2),
            connections.disconnect,
        ):
            before = get()
            assert get() is before
            change()
            assert get() is not before
    finally:
        connections.disconnect()


def test_web_clients_get_timeouts_and_per_request_headers(monkeypatch):
    monkeypatch.setattr(connections, "file_system_class", lambda scheme: dict)
    options = connections.connect_file_system(
        "https", b'{"headers":{"a":1},"client_kwargs":{"headers":{"a":2,"b":3},"c":4}}'
    )
    timeout = options["client_kwargs"].pop("timeout")
    assert (timeout.total, timeout.sock_connect, timeout.sock_read) == (None, 30, 60)
    assert options["client_kwargs"] == {"auto_decompress": False, "c": 4}
    assert options["headers"] == {"Accept-Encoding": "identity", "a": 1, "b": 3}
    monkeypatch.setattr(
        file_systems,
        "file_system_class",
        lambda scheme: partial(SimpleNamespace, session=SimpleNamespace(request=dict)),
    )
    files = connections.connect_file_system("webhdfs", b'{"a":1}')
    assert (files.a, files.skip_instance_cache, files.session.request()) == (
        1,
        True,
        {"timeout": (30, 60)},
    )


def test_connection_is_exclusive_and_reused_only_after_success():
    pool = connections.StoreConnections(iter(range(9)).__next__)
    assert pool.call(int).result() == pool.first == 0
    with pytest.raises(PermissionError):
        pool.call(Mock(side_effect=RuntimeError("AccessControlException"))).result()
    assert pool.call(lambda outer: (outer, pool.call(int).result())).result() == (1, 2)


def test_request_timeout_restarts_while_there_is_progress(monkeypatch):
    waits = []

    def wait(futures, seconds):
        waits.append(seconds)
        return SimpleNamespace(done=False)

    monkeypatch.setattr(connections, "wait", wait)
    monkeypatch.setattr(connections, "time", SimpleNamespace(monotonic=lambda: 100 + sum(waits)))
    future = Future()
    with pytest.raises(TimeoutError):
        connections.PendingRequest(future).wait()
    assert future.cancelled()
    with pytest.raises(TimeoutError):
        make_store().start_request("get", seconds=5, progress=iter([1, 2, 3, 3]).__next__).wait()
    assert waits == [60, 5, 5, 5]


def test_s3_requests_name_the_version_and_inclusive_range(monkeypatch):
    class Versioned(SimpleNamespace):
        def split_path(self, path):
            key, _, version = path[2:].partition(s3.VERSION_MARK)
            return "b", key, version

    kind = type("Files", (s3.S3Mixin, Versioned), {})
    monkeypatch.setitem(
        sys.modules, "s3fs.core", SimpleNamespace(_error_wrapper=lambda get, retries: get())
    )
    assert kind(literal_keys=True).split_path("b/f?versionId=1") == ("b", "f?versionId=1", None)
    assert kind(literal_keys=True).split_path("b/f")[1] == "f"
    body = Mock(read=AsyncMock(return_value=b"abc"))
    send = AsyncMock()
    files = kind(_call_s3=send, _info=AsyncMock(return_value="folder"), kwargs={}, retries=1)
    for header, size in [("bytes 2-4/9", 9), ("bytes 2-4/*", None)]:
        send.return_value = {"Body": body, "ContentRange": header}
        assert run(files._object_range("b/f?versionId=1", 2, 5)) == (
            b"abc",
            {"ContentRange": header, "size": size},
        )
    send.assert_called_with("get_object", Range="bytes=2-4", Bucket="b", Key="f", VersionId="1")
    assert body.close.call_count == 2
    send.side_effect = [FileNotFoundError, {"ContentLength": 9}]
    assert run(files._object_info("b")) == run(files._object_info("b/f")) == "folder"
    assert run(files._object_info("b/f?versionId=1")) == {
        "ContentLength": 9,
        "size": 9,
        "type": "file",
    }
    send.assert_called_with("head_object", {}, Bucket="b", Key="f", VersionId="1")
    for code, reported in [("400", "Reason"), ("403", "Reason"), ("500", "500")]:
        send.side_effect = [s3_failure(0, code), s3_failure(0, "Reason")]
        with pytest.raises(PermissionError) as caught:
            run(files._object_info("b/f"))
        assert s3.get_error_code(caught.value) == reported


def test_native_hdfs_falls_back_to_default_port():
    class Base:
        def __init__(self, host, port, **settings):
            if not port and host != "Service":
                raise RuntimeError
            self.target = host, port
            self.settings = settings

    kind = type("Files", (hdfs.NativeHdfsMixin, Base), {})
    attempts = "dfs.client.failover.max.attempts"
    for server, target in {"Service": ("Service", None), "h": ("h", 8020), "h:1": ("h", 1)}.items():
        files = kind(**kind._get_kwargs_from_urls(f"hdfs://{server}/f"), **{attempts: 9})
        assert (files.target, files.settings[attempts], len(files.settings)) == (target, "9", 2)
    for server, hint in [("", "HADOOP_CONF_DIR"), ("me@h", "HADOOP_USER_NAME")]:
        with raises(hint, kind=ValueError):
            kind(**kind._get_kwargs_from_urls(f"hdfs://{server}/f"))
    assert [*map(kind._strip_protocol, ["hdfs://h:1/a/b?c#d/", "hdfs://h", "/a/"])] == [
        "/a/b?c#d",
        "/",
        "/a",
    ]


def test_hdfs_file_is_hidden_until_committed():
    files = type("Files", (hdfs.LibhdfsMixin, MockFiles), {})()
    file = files._open("/a/b/f", "wb", autocommit=False)
    hidden = files.open.call_args.args[0]
    assert hidden.startswith("/a/b/.f.")
    assert [*map(hdfs.is_unfinished, [hidden, hidden[5:], hidden[6:], hidden + "x"])] == [
        True,
        True,
        False,
        False,
    ]
    file.commit()
    files.mv.assert_called_once_with(hidden, "/a/b/f")
    files.open.return_value.close.side_effect = OSError
    file.discard()
    assert file.closed
    file.close()
    files.rm_file.assert_called_once_with(hidden)


def test_webhdfs_checks_each_response():
    files = type("Files", (hdfs.WebHdfsMixin, MockFiles), {})(_apply_proxy=str.upper)
    first = files._call.return_value = Mock(
        headers={}, content=b"direct", json=lambda: {"boolean": False}
    )
    for bounds, part in [
        ((2, 5), {"offset": 2, "length": 3}),
        ((None, 5), {"offset": 0, "length": 5}),
        ((), {}),
    ]:
        assert files.cat_file("/f", *bounds) == b"direct"
        files._call.assert_called_with("OPEN", path="/f", redirect=False, **part)
    first.headers = {"Location": "node"}
    second = files.session.get.return_value
    assert files.cat_file("/f") is second.content
    files.session.get.assert_called_once_with("NODE")
    second.ok = False
    for name, kind in {
        "AccessControl": PermissionError,
        "Security": PermissionError,
        "FileNotFound": FileNotFoundError,
        "IO": ConnectionError,
    }.items():
        second.json.return_value = {
            "RemoteException": {"exception": f"{name}Exception", "message": "why"}
        }
        with raises("why", kind=kind):
            files.cat_file("/f")
    for body in (ValueError, {}, []):
        second.json.side_effect = [body]
        with pytest.raises(ConnectionError):
            files.cat_file("/f")
    with pytest.raises(FileExistsError):
        files.mv("/a", "/b")
    files._call.assert_called_with("RENAME", method="put", path="/a", destination="/b")
    assert hdfs.plain_message(OSError(r'RPCError("x", "no \"a\"\n\tat y")')) == 'no "a"'
    assert "none of the DataNodes" in hdfs.plain_message(OSError("x: All DataNodes failed"))


def test_conditional_write_falls_back_only_if_unsupported():
    for version, statuses, conditions in [
        (None, [], [{"IfNoneMatch": "*"}]),
        ("v", [412], [{"IfMatch": '"v"'}, {"IfMatch": "v"}]),
        *(("v", [status], [{"IfMatch": '"v"'}, {}]) for status in (400, 403, 405, 501)),
    ]:
        store, send = s3_store(*map(s3_failure, statuses), {"ETag": '"new"'}, method="pipe_file")
        assert conditional_writes.write_if_version(store, "k", b"d", version) == "new"
        assert send.mock_calls == [call("k", b"d", **one) for one in conditions]
    for status, kind in [(409, FileExistsError), (412, FileExistsError), (500, PermissionError)]:
        with pytest.raises(kind):
            conditional_writes.write_if_version(
                s3_store(s3_failure(status), {}, method="pipe_file")[0], "k", b"", None
            )
    modes = []
    for write, version in product(
        [lambda key, data, mode="": modes.append(mode), lambda key, data: modes.append("old")],
        [None, ""],
    ):
        assert (
            conditional_writes.write_if_version(make_store(pipe_file=write), "k", b"", version)
            == ""
        )
    assert modes == ["create", "", "old", "old"]


def test_conditional_delete_fails_only_if_another_version_exists():
    conflicts = [s3_failure(412)] * 2
    store, send = s3_store(*conflicts, FileNotFoundError, *conflicts, {})
    conditional_writes.delete_if_version(store, "b/f", "v")
    assert send.mock_calls[0] == call("delete_object", Bucket="b", Key="f", IfMatch='"v"')
    send.assert_called_with("head_object", Bucket="b", Key="f")
    with pytest.raises(FileExistsError):
        conditional_writes.delete_if_version(store, "b/f", "v")
    store = make_store()
    conditional_writes.delete(store, ["b/f"], versions={"b/f": "v"})
    store.files.rm_file.assert_called_once_with("b/f")


def test_failed_bulk_delete_is_repeated_file_by_file(monkeypatch):
    monkeypatch.setattr(conditional_writes, "KEYS_MAX", 2)
    for outcome in ({"Errors": [1]}, s3_failure(412), s3_failure(501)):
        store, send = s3_store({}, outcome, {})
        check = Mock()
        conditional_writes.delete(
            store, ["b/1", "b/2", "b/3", "b/4"], check, {"b/2": "v", "b/3": "w"}
        )
        assert send.mock_calls[::2] == [
            call(
                "delete_objects",
                Bucket="b",
                Delete={"Objects": [{"Key": "1"}, {"Key": "2", "ETag": "v"}]},
            ),
            call("delete_object", Bucket="b", Key="3", IfMatch='"w"'),
        ]
        store.files.rm_file.assert_called_once_with("b/4")
        assert check.call_count == 2


def test_upload_is_staged_in_parts_or_discarded(tmp_path, monkeypatch):
    monkeypatch.setattr(uploads, "CHUNK_BYTES", 2)
    monkeypatch.setattr(uploads, "CHUNKS_MAX", 2)
    (tmp_path / "f").write_bytes(b"12345")
    files = MockFiles()
    file = uploads.upload(files, tmp_path / "f", "k", bool, ACL="x")
    files.open.assert_called_once_with("k", "wb", block_size=3, autocommit=False, ACL="x")
    files.transaction.files.remove.assert_called_once_with(file)
    assert file.mock_calls == [call.write(b"123"), call.write(b"45"), call.close()]
    with pytest.raises(SystemExit):
        uploads.upload(files, tmp_path / "f", "k", Mock(side_effect=[None, SystemExit]))
    assert file.mock_calls[3:] == [call.write(b"123"), call.discard()]
    assert file.closed is True


def test_s3_copy_covers_each_byte_once(monkeypatch):
    monkeypatch.setattr(uploads, "COPY_PART_BYTES", 4)
    where = {"Bucket": "b", "Key": "to", "UploadId": "u"}
    for size, ranges in [
        (4, [{}]),
        (9, [{"CopySourceRange": f"bytes={one}"} for one in ("0-3", "4-7", "8-8")]),
    ]:
        store, send = s3_store(
            {"UploadId": "u"}, *({"CopyPartResult": {"ETag": tag}} for tag in "abcd")
        )
        uploads.move(store, "b/from", "b/to", size, bool, ACL="x").commit()
        parts = [
            {"PartNumber": number, "ETag": tag}
            for number, tag in enumerate("abc"[: len(ranges)], 1)
        ]
        assert send.mock_calls == [
            call("create_multipart_upload", Bucket="b", Key="to", ACL="x"),
            *(
                call(
                    "upload_part_copy",
                    **where,
                    CopySource={"Bucket": "b", "Key": "from"},
                    PartNumber=number,
                    **one,
                )
                for number, one in enumerate(ranges, 1)
            ),
            call("complete_multipart_upload", **where, MultipartUpload={"Parts": parts}),
        ]
    store, send = s3_store({"UploadId": "u"}, {})
    with pytest.raises(SystemExit):
        uploads.move(store, "b/from", "b/to", 1, sys.exit)
    send.assert_called_with("abort_multipart_upload", **where)


def test_other_stores_move_on_commit():
    for scheme, expected in [
        ("gs", [call.cp_file("a", "b/c/d")]),
        ("webhdfs", [call.makedirs("b/c", exist_ok=True), call.mv("a", "b/c/d")]),
    ]:
        store = SimpleNamespace(address=f"{scheme}://b", files=Mock())
        pending = uploads.move(store, "a", "b/c/d", 1, bool)
        uploads.abort_uploads(store, "b")
        assert not store.files.mock_calls
        pending.commit()
        assert store.files.mock_calls == expected


def test_matching_uploads_are_aborted_on_every_page():
    page = {
        "IsTruncated": True,
        "NextKeyMarker": "m",
        "Uploads": [{"Key": f"d/{name}", "UploadId": name} for name in "xy"],
    }
    for last in ({}, s3_failure(403)):
        store, send = s3_store(page, FileNotFoundError, last)
        uploads.abort_uploads(store, "b/d", "y".__eq__)
        listing = partial(call, "list_multipart_uploads", Bucket="b", Prefix="d/")
        assert send.mock_calls == [
            listing(KeyMarker=""),
            call("abort_multipart_upload", Bucket="b", Key="d/y", UploadId="y"),
            listing(KeyMarker="m"),
        ]


def test_libhdfs_reads_ranges_from_seekable_files():
    base = type("Base", (), {"open": Mock(return_value=io.BytesIO(b"abcdefg")), "_open": Mock()})
    files = type("Files", (hdfs.LibhdfsMixin, base), {})()
    assert files.cat_file("/f", 2, 5) == b"cde"
    base.open.assert_called_once_with("/f", "rb", seekable=True)
    files._open("/f", "wb", block_size=9)
    base._open.assert_called_once_with("/f", "wb", block_size=9)
