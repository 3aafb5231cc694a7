"""Saves to S3 that are killed, delayed, rejected or concurrent.

Afterwards, a reader must get the old rows, the new rows or a clear error.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")

from faulty_proxy import Proxy, Request, proxy_for, refusal
from loopback_only import loopback_only
from seaweed_server import seaweed_server
from store_servers import S3Server, closing_store_connections, s3_server
from waiting import eventually

from map_reduce import Files, ServerInterface
from map_reduce.client.results import store_manifest
from map_reduce.client.results.destinations import open_destination, open_location
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import InputMissingError, InputUnreadableError, MapReduceError
from map_reduce.readers.storage import conditional_writes, timeouts

pytestmark = pytest.mark.long

OLD = ["old 0", "old 1"]
NEW = ["new 0", "new 1"]
OTHER = ["other"]
WAIT_S = 60
SEAWEEDFS = os.environ.get("SEAWEEDFS_PROGRAM")


def slow(*values: Any) -> Any:
    # Such a case makes several saves for each request, which takes minutes on a busy machine.
    return pytest.param(*values, marks=[pytest.mark.slow, pytest.mark.timeout(600)])


class Folder:
    """A new S3 folder that contains the ``OLD`` rows, or is empty if ``mode`` is "error"."""

    def __init__(self, s3: S3Server, mode: str) -> None:
        self.address = f"s3://books/{os.urandom(8).hex()}"
        self._s3 = s3
        self.old = [] if mode == "error" else OLD
        for number, row in enumerate(self.old):
            key = f"{self.address}/part-{number:05}.txt"
            s3.files.pipe_file(key, f"{row}\n".encode(), Metadata={"writer": "map-reduce"})

    def save(self, rows: list[str], mode: Any, proxy: Proxy | None = None, **how: Any) -> str:
        """Save each row as a file, and return the error, if there is one."""
        options = (proxy or self._s3).options
        destination = open_destination(self.address, options, SaveOptions(mode, **how), "lines")
        try:
            save([[[(0, row)]] for row in rows], destination, "lines")
        except MapReduceError as error:
            return str(error)
        return ""

    def read(self, server: ServerInterface) -> list[str] | None:
        """Read the rows with a pipeline. Return None if it rejects a partially saved folder."""
        try:
            files = Files(f"{self.address}/*", storage_options=self._s3.options)
            return server.read(files).collect()
        except InputMissingError:
            return []
        except InputUnreadableError as error:
            if "next save" not in str(error):
                raise
            return None

    def lines(self, pattern: str = "") -> list[str]:
        """Return the lines of all files whose keys contain ``pattern``, including hidden files."""
        files = self._s3.files
        keys = [key for key in files.find(self.address) if pattern in key]
        return b"".join(map(files.cat_file, keys)).decode().splitlines()


def after(rows: list[str], mode: str, saved: list[str]) -> list[str]:
    return rows + saved if mode == "append" else saved


def outcomes(error: str, old: list[str], new: list[str]) -> list[list[str]]:
    """Return the acceptable folder contents after a save that ended with ``error``."""
    if error.startswith("cannot tell"):
        return [old, new]
    return [new if not error or error.startswith("the results are saved") else old]


class Fault:
    """A proxy handler that passes the requests in ``numbers`` to ``answer``.

    All other requests are forwarded unchanged.
    """

    def __init__(self, numbers: range, answer: Any) -> None:
        self.has_begun = False
        self._numbers = numbers
        self._answer = answer
        self._counter = itertools.count()

    def __call__(self, request: Request) -> Any:
        if next(self._counter) not in self._numbers:
            return request.forward()
        self.has_begun = True
        return self._answer(request)


def at_each_request(proxy: Proxy, answer: Any, count: int, step: int) -> Iterator[Fault]:
    """Inject a fault into ``count`` requests at increasing offsets, until a save finishes first."""
    for first in itertools.count(step - 1, step):
        proxy.answer = fault = Fault(range(first, first + count), answer)
        yield fault
        if not fault.has_begun:
            assert first > 10
            return


@pytest.fixture(scope="module", params=["plain", "versioned"] if SEAWEEDFS else ["plain"])
def s3(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    chosen = (
        seaweed_server(SEAWEEDFS, tmp_path_factory.mktemp("weed")) if SEAWEEDFS else s3_server()
    )
    with loopback_only(), closing_store_connections(), chosen as server:
        if request.param == "versioned":
            server.files.make_bucket_versioned("books")
        yield server


@pytest.fixture(scope="module")
def server(s3: S3Server) -> Iterator[ServerInterface]:
    with ServerInterface("inline", quiet=True) as server:
        yield server


@pytest.fixture
def proxy(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """An S3 proxy, with timeouts that let a new save take over a manifest immediately."""
    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", 0)
    monkeypatch.setattr(store_manifest, "HEARTBEAT_S", 3600)
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0,))
    with proxy_for(s3.options) as proxy:
        yield proxy


MODES_AND_STEPS = [("overwrite", 12), slow("overwrite", 1), slow("append", 1), slow("error", 1)]


@pytest.mark.filterwarnings("ignore:.*save")
@pytest.mark.parametrize(("mode", "step"), MODES_AND_STEPS)
def test_save_killed_at_any_request_leaves_consistent_folder(s3, server, proxy, mode, step):
    """Rejecting all further requests simulates the kill, because S3 sees the same effect."""
    for _ in at_each_request(proxy, lambda _: refusal(500, "InternalError"), 1000, step):
        folder = Folder(s3, mode)
        error = folder.save(NEW, mode, proxy)
        new = after(folder.old, mode, NEW)
        assert folder.read(server) in ([folder.old, new, None] if error else [new])
        assert not folder.save(OTHER, "append")
        assert folder.lines() in [rows + OTHER for rows in outcomes(error, folder.old, new)]


@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("step", [12, slow(1)])
def test_save_retries_any_failed_request(s3, proxy, arrives, step):
    def fail(request):
        # Not every server accepts a second commit of an upload.
        if arrives and not (request.command == "POST" and "uploadId" in request.path):
            request.forward()
        return refusal(503, "ServiceUnavailable")

    for _ in at_each_request(proxy, fail, 1, step):
        folder = Folder(s3, "overwrite")
        assert (folder.save(NEW, "overwrite", proxy), folder.lines()) == ("", NEW)


@pytest.mark.parametrize(
    ("mode", "other_mode", "step"),
    [
        ("overwrite", "overwrite", 12),
        *(slow(*modes, 1) for modes in itertools.product(["append", "overwrite"], repeat=2)),
        slow("error", "error", 1),
    ],
)
def test_folder_is_consistent_if_stalled_save_resumes_after_another_save(
    s3, proxy, mode, other_mode, step
):
    may_go_on = threading.Event()

    def delay(request):
        assert may_go_on.wait(WAIT_S)
        return request.forward()

    for fault in at_each_request(proxy, delay, 1000, step):
        folder = Folder(s3, mode)
        may_go_on.clear()
        with ThreadPoolExecutor() as threads:
            delayed = threads.submit(folder.save, NEW, mode, proxy)
            eventually(lambda: fault.has_begun or delayed.done())  # noqa: B023
            other_error = folder.save(OTHER, other_mode)
            may_go_on.set()
        error = delayed.result()
        if mode == "error":
            assert bool(error) != bool(other_error)
            expected = [OTHER if error else NEW]
        else:
            assert not other_error
            expected = [
                after(rows, other_mode, OTHER)
                for rows in outcomes(error, OLD, after(OLD, mode, NEW))
            ]
            if not error:
                expected.append(after(after(OLD, other_mode, OTHER), mode, NEW))
        assert folder.lines() in expected, error


@pytest.mark.parametrize("has_bulk_deletes", [True, False])
def test_delayed_delete_does_not_remove_newer_file_with_same_name(
    s3, server, proxy, has_bulk_deletes
):
    folder = Folder(s3, "overwrite")
    errors = []

    def answer(request):
        if request.path.endswith("?delete") and not has_bulk_deletes:
            return refusal(501, "NotImplemented")
        if request.is_deletion and "part-00000" in f"{request.path}{request.body}" and not errors:
            errors.append(folder.save(OTHER, "overwrite"))
            # Reset this process's state, as if the next save came from another script.
            store_manifest.contested.clear()
            errors.append(folder.save(["a", "b", "c"], "overwrite"))
        return request.forward()

    proxy.answer = answer
    error = folder.save(NEW, "overwrite", proxy)
    assert errors == ["", ""]
    assert folder.read(server) == ["a", "b", "c"]
    assert folder.lines("part-00000") == ["a"]
    assert "has just written there" in error


def test_overwrite_succeeds_if_store_rejects_etags_in_bulk_delete(s3, proxy):
    def answer(request):
        if request.is_deletion and b"<ETag>" in request.body:
            return refusal(412, "PreconditionFailed")
        return request.forward()

    folder = Folder(s3, "overwrite")
    proxy.answer = answer
    assert folder.save(NEW, "overwrite", proxy) == ""
    assert folder.lines() == NEW


def test_delayed_empty_file_does_not_replace_newer_file_with_same_name(s3, proxy):
    """Only empty files are at risk: others use multipart uploads, which the newer save aborts."""
    folder = Folder(s3, "error")

    def answer(request):
        if request.command == "PUT" and request.path.endswith("part-00000.txt"):
            folder.save(NEW, "error")
        return request.forward()

    proxy.answer = answer
    with pytest.raises(MapReduceError, match="taken the folder over"):
        save([[]], open_destination(folder.address, proxy.options), "lines")
    assert folder.lines() == NEW


def test_simultaneous_appends_keep_all_rows(s3, proxy, monkeypatch):
    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", WAIT_S)
    folder = Folder(s3, "append")
    tables = [NEW, OTHER, ["a", "b", "c"]]
    together = threading.Barrier(len(tables), timeout=WAIT_S)
    locks = itertools.count()

    def answer(request):
        if request.headers["If-None-Match"] and next(locks) < len(tables):
            together.wait()
        return request.forward()

    proxy.answer = answer
    with ThreadPoolExecutor() as threads:
        assert not any(threads.map(lambda rows: folder.save(rows, "append", proxy), tables))
    assert sorted(folder.lines()) == sorted(itertools.chain(OLD, *tables))


def test_save_waiting_for_response_is_not_presumed_dead(s3, proxy, monkeypatch):
    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", WAIT_S / 2)
    monkeypatch.setattr(store_manifest, "HEARTBEAT_S", 0.05)
    folder = Folder(s3, "overwrite")
    errors = []

    def answer(request):
        if request.is_deletion and b"part-" in request.body:
            errors.append(folder.save(OTHER, "overwrite"))
        return request.forward()

    proxy.answer = answer
    assert (folder.save(NEW, "overwrite", proxy), folder.lines()) == ("", NEW)
    assert "already being saved" in errors[0]


def test_only_one_of_two_concurrent_single_file_saves_succeeds(s3, proxy):
    folder = Folder(s3, "error")

    def answer(request):
        if request.command == "POST" and "uploadId" in request.path:
            folder.save(OTHER, "error", single_file=True)
        return request.forward()

    proxy.answer = answer
    assert "has just written there" in folder.save(NEW, "error", proxy, single_file=True)
    assert folder.lines() == OTHER


def test_without_delete_permission_overwrite_fails_but_append_works(s3, proxy):
    denial = refusal(403, "AccessDenied")
    proxy.answer = lambda request: denial if request.is_deletion else request.forward()
    folder = Folder(s3, "append")
    assert "so none were replaced: AccessDenied" in folder.save(NEW, "overwrite", proxy)
    assert folder.lines("part-") == OLD
    assert not folder.save(NEW, "append", proxy)
    assert not folder.save(OTHER, "append")
    assert folder.lines() == OLD + NEW + OTHER


def test_save_works_without_read_permission(s3, proxy):
    def answer(request):
        reads = request.command in ("GET", "HEAD") and "?" not in request.path
        is_denied = reads or request.headers["If-Match"]
        return refusal(403, "AccessDenied") if is_denied else request.forward()

    proxy.answer = answer
    folder = Folder(s3, "error")
    assert (folder.save(NEW, "error", proxy), folder.lines()) == ("", NEW)


def test_overwrite_works_without_conditional_writes_and_bulk_deletes(s3, proxy):
    def answer(request):
        has_condition = request.headers["If-Match"] or request.headers["If-None-Match"]
        is_unknown = has_condition or request.path.endswith("?delete")
        return refusal(501, "NotImplemented") if is_unknown else request.forward()

    proxy.answer = answer
    folder = Folder(s3, "overwrite")
    assert (folder.save(NEW, "overwrite", proxy), folder.lines()) == ("", NEW)


def test_save_works_if_store_requires_unquoted_etags(s3, proxy):
    def answer(request):
        has_quotes = '"' in request.headers.get("If-Match", "")
        return refusal(412, "PreconditionFailed") if has_quotes else request.forward()

    proxy.answer = answer
    folder = Folder(s3, "error")
    assert (folder.save(NEW, "error", proxy), folder.lines("part-")) == ("", NEW)


def test_files_are_deleted_in_bulk_and_failed_delete_is_retried(s3, proxy, monkeypatch):
    monkeypatch.setattr(conditional_writes, "KEYS_MAX", 2)
    folder = Folder(s3, "append")
    folder.save(OTHER, "append")
    counts = []

    def answer(request):
        if request.is_deletion and (count := f"{request.path}{request.body}".count("part-")):
            counts.append(count)
            if len(counts) == 2:
                return 200, [], b"<DeleteResult><Error><Code>Busy</Code></Error></DeleteResult>"
        return request.forward()

    proxy.answer = answer
    assert (folder.save(NEW, "overwrite", proxy), folder.lines()) == ("", NEW)
    assert counts == [2, 1, 1]


@pytest.mark.parametrize("suffix", ["", "/"])
def test_folder_is_readable_after_append_and_overwrite(s3, server, suffix):
    """In a versioned bucket, SeaweedFS returns an empty page if its first keys are deleted."""
    folder = Folder(s3, "error")
    rows: list[str] = []
    for mode in ("append", "append", "overwrite"):
        server.read(NEW).save(folder.address, "text", mode=mode, storage_options=s3.options)
        rows = after(rows, mode, NEW)
        files = Files(folder.address + suffix, storage_options=s3.options)
        assert server.read(files).collect() == rows


@pytest.mark.slow
@pytest.mark.skipif(not SEAWEEDFS, reason="moto's listings are complete")
def test_paginated_listing_is_complete_despite_deleted_keys(s3, server):
    folder = Folder(s3, "error")
    names = [f"k={k:03}/part-{number:05}.txt" for k in range(340) for number in range(6)]
    deleted = [name for name in names if name[-5] in "012"]
    kept = sorted({*names} - {*deleted})
    s3.files.pipe({f"{folder.address}/{name}": b"row\n" for name in names}, batch_size=8)
    s3.files.rm([f"{folder.address}/{name}" for name in deleted])
    place = open_location(folder.address, s3.options, SaveOptions("append"))
    place.check()
    assert place.earlier == kept
    assert server.read(Files(folder.address, storage_options=s3.options)).count() == len(kept)
