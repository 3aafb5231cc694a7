"""Expired credentials abort a run, and storage access errors are never cached."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from loopback_only import loopback_only
from store_servers import KEY, REGION, SECRET, WebServer, closing_store_connections, web_server

from map_reduce import Files, Options, ServerInterface
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import CredentialsError, MapReduceWarning
from map_reduce.execution.inputs.batch_reader import read_batches

pytestmark = pytest.mark.long


class RefusingServer(WebServer):
    """A fake S3 server that returns ``refusal`` for file b after ``reads_left`` downloads."""

    refusal: tuple[int, str] | None = None
    reads_left = 0
    refuses_lookups = False

    def answer(self, request):
        is_lookup = request.command == "HEAD" or request.headers["Range"] == "bytes=0-0"
        if self.refusal and request.path.endswith("/b") and (self.refuses_lookups or not is_lookup):
            self.reads_left -= 1
            if self.reads_left < 0:
                status, code = self.refusal
                body = f"<Error><Code>{code}</Code><Message>{code}</Message></Error>"
                return self._send(request, status, body.encode())
        return super().answer(request)

    def in_s3(self, token: str = "first") -> Files:
        options = {"key": KEY, "secret": SECRET, "token": token, "endpoint_url": self.address("")}
        options["client_kwargs"] = {"region_name": REGION}
        return Files("s3://books/a", "s3://books/b", storage_options=options)


@pytest.fixture(scope="module")
def module_web() -> Iterator[RefusingServer]:
    with loopback_only(), closing_store_connections(), web_server(RefusingServer) as server:
        yield server


@pytest.fixture
def web(module_web, tmp_path, monkeypatch) -> RefusingServer:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    module_web.files = {"books/a": b"1\n2\n", "books/b": b"3\n4\n"}
    module_web.refusal = None
    module_web.reads_left = 0
    module_web.refuses_lookups = False
    return module_web


def read_numbers(files: Files) -> list[int]:
    with ServerInterface("inline", quiet=True) as server:
        options = Options(cache=True, on_bad_record="skip")
        return server.read(files, options=options).map(int).collect()


@pytest.mark.parametrize("refuses_lookups", [False, True])
@pytest.mark.parametrize("refusal", [(400, "ExpiredToken"), (403, "InvalidAccessKeyId")])
def test_invalid_credentials_abort_the_run(web, refusal, refuses_lookups):
    web.refusal = refusal
    web.refuses_lookups = refuses_lookups
    with pytest.raises(CredentialsError, match=refusal[1]):
        read_numbers(web.in_s3())


def test_expired_url_aborts_run_but_one_forbidden_file_is_skipped(web):
    files = Files(web.address("books/a"), web.address("books/b"))
    splits = plan_file_splits(describe_input(files), 2).splits
    web.refusal = 403, "AccessDenied"
    web.refuses_lookups = True
    with pytest.raises(CredentialsError, match="403"):
        list(read_batches(splits[-1], None))
    with pytest.warns(MapReduceWarning, match="skipped.* 50 % of the input"):
        assert read_numbers(files) == [1, 2]


@pytest.mark.parametrize(
    "refusal", [(403, "AccessDenied"), (403, "InvalidObjectState"), (400, "InvalidRequest")]
)
def test_single_denied_file_is_skipped_but_not_cached(web, refusal):
    web.refusal = refusal
    with pytest.warns(MapReduceWarning, match="skipped.* 50 % of the input"):
        assert read_numbers(web.in_s3()) == [1, 2]
    web.refusal = None
    assert read_numbers(web.in_s3()) == [1, 2, 3, 4]


def test_warning_includes_size_of_file_denied_during_split_planning(web):
    web.files["books/b"] *= 4_000_000
    web.refusal = 403, "AccessDenied"
    with pytest.warns(MapReduceWarning, match="100 % of the input"):
        assert read_numbers(web.in_s3()) == [1, 2]


def test_cache_stays_valid_after_credentials_change(web):
    read_numbers(web.in_s3())
    web.refusal = 400, "InvalidRequest"
    assert read_numbers(web.in_s3("second")) == [1, 2, 3, 4]
