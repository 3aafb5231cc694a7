"""Reading remote files over HTTP and from S3, including server failures."""

from __future__ import annotations

import bz2
import gzip
import io
import os
import sys
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")

from loopback_only import closed_port, loopback_only
from store_servers import (
    KEY,
    REGION,
    SECRET,
    S3Server,
    WebServer,
    closing_store_connections,
    s3_server,
    web_server,
)

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import TextBlock, plan_file_splits, read_file_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import (
    ConfigError,
    InputChangedError,
    InputError,
    InputMissingError,
    InputUnreadableError,
)
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Csv, Files, JsonLines, Parquet, TextRecords, WholeFiles
from map_reduce.messages import FileTexts, Split
from map_reduce.readers import split_reader
from map_reduce.readers.storage import connections, range_reader, timeouts
from map_reduce.testing.input_records import read_records
from map_reduce.util.redaction import redact_url

pytestmark = pytest.mark.long

LINES = [f"line {number} of a book" for number in range(2000)]
TEXT = "\n".join(LINES).encode() + b"\n"


@pytest.fixture(scope="module", autouse=True)
def guard() -> Iterator[None]:
    with loopback_only(), closing_store_connections():
        yield


@pytest.fixture(scope="module")
def module_s3() -> Iterator[S3Server]:
    with s3_server() as server:
        yield server


@pytest.fixture
def s3(module_s3: S3Server) -> Iterator[S3Server]:
    yield module_s3
    for name in module_s3.files.find("books"):
        module_s3.files.rm_file(name)


@pytest.fixture(scope="module")
def module_web() -> Iterator[WebServer]:
    with web_server() as server:
        yield server


@pytest.fixture
def web(module_web: WebServer) -> WebServer:
    module_web.reset()
    return module_web


@pytest.fixture
def nobody() -> Iterator[str]:
    """A local port that refuses connections."""
    with closed_port() as port:
        yield port


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the size limits, so that small files need several splits and range requests."""
    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 5000)
    monkeypatch.setattr(range_reader, "RANGE_BYTES_MIN", 100)
    monkeypatch.setattr(range_reader, "RANGE_BYTES_MAX", 1500)


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001, 0.001))


def splits_of(data: Any, **how: Any) -> tuple[Split, ...]:
    files = describe_input(data, **how)
    assert isinstance(files, FileInput)
    assert not files.pipes
    return plan_file_splits(files, 2).splits


def records(data: Any) -> list[tuple[int, Any]]:
    return records_of(splits_of(data))


def records_of(splits: tuple[Split, ...]) -> list[tuple[int, Any]]:
    return [
        pair
        for split in splits
        for batch in read_batches(split, None)
        for pair in zip(batch.keys, batch.values, strict=True)
    ]


@pytest.mark.usefixtures("small")
def test_large_remote_file_is_split_with_correct_line_numbers(web: WebServer, s3: S3Server) -> None:
    web.files["a.txt"] = TEXT
    at_s3 = Files(s3.put("a.txt", TEXT), storage_options=s3.options)
    for data in (web.address("a.txt"), at_s3):
        splits = splits_of(data)
        assert len(splits) == 8
        assert records_of(splits) == list(enumerate(LINES))


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize(("pack", "parts"), [(gzip.compress, 2), (bz2.compress, 1)])
def test_compressed_remote_files_are_split_and_read(
    web: WebServer, monkeypatch: pytest.MonkeyPatch, pack: Any, parts: int
) -> None:
    monkeypatch.setattr(text_splits, "SPLIT_BYTES_MIN", 5000)
    web.files["a.log"] = pack(os.urandom(20_000).hex().encode() + b"\n" + TEXT)
    splits = splits_of(web.address("a.log"))
    assert len(splits) == parts
    assert records_of(splits)[1:] == list(enumerate(LINES, 1))


@pytest.mark.usefixtures("small")
def test_zip_archive_in_s3_is_read(s3: S3Server) -> None:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("one.txt", TEXT)
        archive.writestr("two.txt", "x\ny")
    address = s3.put("a.zip", packed.getvalue())
    found = records(Files(address, storage_options=s3.options))
    assert found == [*enumerate(LINES), (0, "x"), (1, "y")]
    found = records(WholeFiles(address, binary=True, unpack=True, storage_options=s3.options))
    assert found == [(f"{address}/one.txt", TEXT), (f"{address}/two.txt", b"x\ny")]


def test_all_text_input_kinds_are_read_over_http(web: WebServer) -> None:
    web.files["a.csv"] = b"city;amount\nRome;3\n"
    web.files["a.jsonl"] = b'{"user": "ann"}\n'
    assert records(Csv(web.address("a.csv"))) == [(1, {"city": "Rome", "amount": "3"})]
    assert records(JsonLines(web.address("a.jsonl"))) == [(0, {"user": "ann"})]
    assert records(TextRecords(web.address("a.csv"), begin="Rome")) == [
        (0, "city;amount"),
        (1, "Rome;3"),
    ]
    assert records(WholeFiles(web.address("a.csv"))) == [
        (web.address("a.csv"), "city;amount\nRome;3\n")
    ]


@pytest.mark.usefixtures("small")
def test_parquet_is_read_over_http_and_from_s3(web: WebServer, s3: S3Server) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    file = io.BytesIO()
    table = pyarrow.table({"number": range(9000), "word": [str(number) for number in range(9000)]})
    parquet.write_table(table, file, row_group_size=3000)
    web.files["a.parquet"] = file.getvalue()
    at_s3 = Parquet(s3.put("a.parquet", file.getvalue()), storage_options=s3.options)
    for data in (Parquet(web.address("a.parquet"), columns=["number"]), at_s3):
        splits = splits_of(data)
        assert len(splits) > 2
        found = records_of(splits)
        assert [(number, row["number"]) for number, row in found] == [(n, n) for n in range(9000)]
    web.supports_ranges = False
    files = describe_input(Parquet(web.address("a.parquet")))
    assert isinstance(files, FileInput)
    blocks = [block for block in read_file_blocks(files, 2) if isinstance(block, TextBlock)]
    assert len([row for block in blocks for row in block.records(1 << 20)]) == 9000


def test_partitioned_parquet_folder_is_read_from_s3(s3: S3Server) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    for year in (2024, 2025):
        file = io.BytesIO()
        parquet.write_table(pyarrow.table({"n": [year]}), file)
        s3.put(f"sales/year={year}/part-0.parquet", file.getvalue())
    s3.put("sales/_SUCCESS", b"")
    s3.put("sales/_temporary/0/part-0.parquet", b"half of")
    found = records(Parquet("s3://books/sales/", storage_options=s3.options))
    assert found == [(0, {"n": 2024, "year": 2024}), (0, {"n": 2025, "year": 2025})]
    s3.put("sales/_delta_log/00000000000000000000.json", b"{}")
    with pytest.raises(InputUnreadableError, match="is a Delta table"):
        describe_input(Parquet("s3://books/sales", storage_options=s3.options))


def test_globs_match_files_on_web_server_and_s3(web: WebServer, s3: S3Server) -> None:
    names = ["b.txt", "a.txt", "a.csv", "sub/c.txt", "sub/deep/d.txt", ".hidden.txt"]
    for name in names:
        web.files[f"logs/{name}"] = name.encode()
        s3.put(f"logs/{name}", name.encode())
    for store, options in ((f"http://{web.host}", None), ("s3://books", s3.options)):

        def matching(pattern: str, store: str = store, options: Any = options) -> list[str]:
            data = Files(f"{store}/logs/{pattern}", storage_options=options)
            return [line for _, line in records(data)]

        assert matching("*.txt") == ["a.txt", "b.txt"]
        assert matching("*/*.txt") == ["sub/c.txt"]
        assert matching("**/*.txt") == ["a.txt", "b.txt", "sub/c.txt", "sub/deep/d.txt"]
        with pytest.raises(InputMissingError, match=r"pattern .*/logs/\*\.gz' matches no file"):
            matching("*.gz")


def test_html_listing_ignores_navigation_links_and_reports_dead_links(web: WebServer) -> None:
    links = ["?C=N;O=D", "/", "sub/", "b%20c&amp;d.txt", "gone.txt", "a.txt"]
    web.files["logs/"] = "".join(f'<a href="{link}">x</a>' for link in links).encode()
    web.files |= {"logs/a.txt": b"a", "logs/b%20c&d.txt": b"b"}
    found = describe_input(web.address("logs/*"), skip_unreadable=True)
    assert isinstance(found, FileInput)
    assert found.paths == (web.address("logs/a.txt"), web.address("logs/b%20c&d.txt"))
    assert [file.path for file in found.unread] == [web.address("logs/gone.txt")]
    with pytest.raises(InputMissingError, match=r"no file .*gone"):
        describe_input(web.address("logs/*"))


def test_redirects_are_followed_and_errors_hide_url_signatures(web: WebServer) -> None:
    web.files["there/a.txt"] = b"x"
    web.redirects = {"a.txt": f"/there/a.txt?signature={SECRET}", "round.txt": "/round.txt"}
    assert records(web.address("a.txt")) == [(0, "x")]
    with pytest.raises(InputUnreadableError, match=r"round.txt': too many redirects. Correct"):
        describe_input(web.address("round.txt"))
    web.redirects["a.txt"] = f"/gone.txt?signature={SECRET}"
    with pytest.raises(InputMissingError, match=r"no file .*/a.txt") as caught:
        describe_input(web.address("a.txt"))
    assert SECRET not in str(caught.value)


def test_many_small_files_share_splits_and_need_few_requests(web: WebServer) -> None:
    for number in range(60):
        web.files[f"{number:02}.txt"] = b"%d" % number
    splits = splits_of(web.address("*.txt"))
    assert len(splits) == 8
    assert [int(line) for _, line in records_of(splits)] == list(range(60))
    assert max(web.asked[name] for name in web.files) == 2


@pytest.mark.parametrize("kind", [Files, JsonLines, WholeFiles])
def test_a_small_listed_object_costs_one_request(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    from moto.server import DomainDispatcherApplication as Application

    names = [f"{number:02}.txt" for number in range(20)]
    for name in names:
        s3.put(name, b"1\n")
    requests, answer = [], Application.__call__

    def note(application: Any, request: dict[str, Any], respond: Any) -> Any:
        requests.append((request["REQUEST_METHOD"], request["PATH_INFO"].removeprefix("/books/")))
        return answer(application, request, respond)

    monkeypatch.setattr(Application, "__call__", note)
    assert len(records(kind("s3://books/*.txt", storage_options=s3.options))) == len(names)
    assert sorted(one for one in requests if one[1] in names) == [("GET", name) for name in names]


@pytest.mark.parametrize("new", [b"new\n", b"old\nand more\n", b""])
def test_a_small_listed_object_that_changed_is_an_error(s3: S3Server, new: bytes) -> None:
    s3.put("a.txt", b"old\n")
    splits = splits_of(Files("s3://books/*.txt", storage_options=s3.options))
    s3.put("a.txt", new)
    with pytest.raises(InputChangedError, match=r"s3://books/a\.txt has changed"):
        records_of(splits)


def test_small_files_are_prefetched(web: WebServer) -> None:
    for number in range(range_reader.PREFETCH_FILES):
        web.files[f"{number}.txt"] = b"%d" % number
    [split] = [FileTexts.of([*plan_file_splits(describe_input(web.address("*.txt")), 1).texts()])]
    web.together = threading.Barrier(range_reader.PREFETCH_FILES)
    assert [int(line) for _, line in records_of((split,))] == list(
        range(range_reader.PREFETCH_FILES)
    )
    web.together = threading.Barrier(1)
    batches = read_batches(split, None)
    next(batches)
    del batches
    assert not range_reader._prefetched


def test_s3_prefix_is_not_read_as_a_file(s3: S3Server) -> None:
    s3.put("logs/a.txt", b"x")
    with pytest.raises(
        InputUnreadableError, match=r"is a folder; .* pass 's3://books/logs/\*'"
    ) as e:
        describe_input(Files("s3://books/logs", storage_options=s3.options))
    assert type(e.value) is InputUnreadableError
    with pytest.raises(InputMissingError, match=r"matches only directories; for the files in"):
        describe_input(Files("s3://books/*", storage_options=s3.options))
    assert records(Files("S3://books/logs/a.txt", storage_options=s3.options)) == [(0, "x")]


def test_file_urls_read_local_files(tmp_path: Path) -> None:
    path = tmp_path / "a b.txt"
    path.write_text("x\ny")
    for address in (f"file://{path}", path.as_uri(), f"file://localhost{path}"):
        assert records(address) == [(0, "x"), (1, "y")]
    assert records(f"file://{tmp_path}/*.txt") == [(0, "x"), (1, "y")]
    with pytest.raises(InputMissingError, match="write the full path"):
        describe_input("file://a.txt")


def test_memory_url_is_rejected_with_hint() -> None:
    with pytest.raises(InputUnreadableError, match="which workers cannot read; pass its content"):
        describe_input("memory://a.txt")


@pytest.mark.parametrize("lacks", ["supports_ranges", "reports_size"])
def test_file_without_range_support_is_downloaded_once(web: WebServer, lacks: str) -> None:
    web.supports_ranges = False
    setattr(web, lacks, False)
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("one.txt", TEXT)
    web.files |= {"a.txt": TEXT, "a.zip": packed.getvalue()}
    for name in web.files:
        files = describe_input(web.address(name))
        assert isinstance(files, FileInput)
        assert files.pipes == files.paths
        blocks = list(read_file_blocks(files, 2))
        assert b"".join(block.data for block in blocks) == TEXT  # type: ignore[union-attr]
        assert web.asked[name] == 2


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize(("quick_s", "slow_s", "questions"), [(100, 100, 3), (-1, 100, 11)])
def test_range_size_grows_while_responses_are_fast(
    web: WebServer,
    monkeypatch: pytest.MonkeyPatch,
    quick_s: float,
    slow_s: float,
    questions: int,
) -> None:
    monkeypatch.setattr(range_reader, "QUICK_S", quick_s)
    monkeypatch.setattr(range_reader, "SLOW_S", slow_s)
    web.files["a.txt"] = b"x" * 1050
    splits = splits_of(web.address("a.txt"))
    web.asked.clear()
    assert records_of(splits) == [(0, "x" * 1050)]
    assert web.asked["a.txt"] == questions


@pytest.mark.usefixtures("small", "quick")
@pytest.mark.parametrize("how", ["503", "truncated", "reset"])
def test_failed_s3_request_is_retried(web: WebServer, how: str) -> None:
    """The web server imitates S3, so that fsspec's own retry logic is exercised too."""
    web.files["books/a.txt"] = TEXT
    options = {
        "key": KEY,
        "secret": SECRET,
        "endpoint_url": f"http://{web.host}",
        "client_kwargs": {"region_name": REGION},
    }
    splits = splits_of(Files("s3://books/a.txt", storage_options=options))
    web.failing["books/a.txt"] = 1, how
    assert records_of(splits[:2]) == list(enumerate(LINES))[: len(records_of(splits[:2]))]
    assert web.failing["books/a.txt"] == (0, how)


@pytest.mark.usefixtures("small", "quick")
@pytest.mark.parametrize(
    ("how", "supports_ranges"),
    [
        *((how, True) for how in ("503", "truncated", "reset", "elsewhere")),
        *((how, False) for how in ("503", "truncated")),
        pytest.param(
            "silent", True, marks=pytest.mark.real_time("the answer has the same short limit")
        ),
    ],
)
def test_failed_http_request_is_retried(
    web: WebServer, how: str, supports_ranges: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "RESPONSE_S_MAX", 0.5 if how == "silent" else 60)
    web.supports_ranges = supports_ranges
    web.files["a.txt"] = TEXT
    files = describe_input(web.address("a.txt"))
    assert isinstance(files, FileInput)
    web.failing["a.txt"] = 2, how
    if supports_ranges:
        splits = plan_file_splits(files, 2).splits
        web.failing["a.txt"] = 2, how
        assert records_of(splits) == list(enumerate(LINES))
    else:
        blocks = list(read_file_blocks(files, 2))
        assert b"".join(block.data for block in blocks) == TEXT  # type: ignore[union-attr]
    assert web.failing["a.txt"] == (0, how)


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize(
    ("how", "message"),
    [
        ("503", "503"),
        ("elsewhere", "instead of"),
        ("truncated", ""),
        ("reset", "disconnected"),
        ("silent", "within 0.2 s"),
    ],
)
def test_repeated_failures_raise_error_naming_the_url(
    web: WebServer, how: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    web.files["a.txt"] = TEXT
    splits = splits_of(web.address("a.txt"))
    if how == "silent":
        monkeypatch.setattr(timeouts, "RESPONSE_S_MAX", 0.2)
        connections.disconnect()
    web.failing["a.txt"] = 1000, how
    where = (
        f"cannot read '{web.address('a.txt')}', after several tries: .*{message}.*Check the server"
    )
    with pytest.raises(InputUnreadableError, match=where) as caught:
        records_of(splits)
    assert isinstance(caught.value.__cause__, OSError), "another node may try"


def test_missing_remote_file_raises_without_retry(web: WebServer, s3: S3Server) -> None:
    for address in (web.address("none.txt"), "s3://books/none.txt", "s3://no-such-bucket/a"):
        with pytest.raises(InputMissingError, match=f"no file '{address}'"):
            describe_input(Files(address, storage_options=s3.options if "s3" in address else None))
    assert web.asked["none.txt"] == 1, "to ask again would be in vain"


def test_missing_remote_files_can_be_skipped(web: WebServer) -> None:
    web.files["a.txt"] = b"x"
    splits = splits_of(Files(web.address("none.txt"), web.address("a.txt")), skip_unreadable=True)
    assert records_of(splits[:1]) == [(0, "x")]
    files = describe_input(
        Files(web.address("none.txt"), web.address("a.txt")), skip_unreadable=True
    )
    assert isinstance(files, FileInput)
    assert [file.path for file in files.unread] == [web.address("none.txt")]


@pytest.mark.usefixtures("small", "quick")
@pytest.mark.parametrize("new", [TEXT[:-2] + b"!\n", TEXT[:900], TEXT + b"more\n", None])
def test_a_file_that_changed_after_submission_is_an_error(
    web: WebServer, s3: S3Server, new: bytes | None
) -> None:
    web.files["a.txt"] = TEXT
    at_s3 = splits_of(Files(s3.put("a.txt", TEXT), storage_options=s3.options))
    on_web = splits_of(web.address("a.txt"))
    if new is None:
        del web.files["a.txt"]
        s3.files.rm_file("books/a.txt")
    else:
        web.files["a.txt"] = new
        s3.put("a.txt", new)
    error, what = (
        (InputMissingError, "there is no file") if new is None else (InputChangedError, "")
    )
    for splits in (at_s3, on_web):
        for split in splits:
            with pytest.raises(error, match=f"{what}.*/a.txt"):
                records_of((split,))


@pytest.mark.usefixtures("small")
def test_object_modified_during_read_raises_changed_error(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Use small chunks, so that some ranges are requested after the modification.
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 500)
    split = splits_of(Files(s3.put("a.txt", TEXT), storage_options=s3.options))[1]
    batches = read_batches(split, None)
    next(batches)
    s3.put("a.txt", TEXT.upper())
    with pytest.raises(InputChangedError, match=r"s3://books/a.txt has changed .*; submit the job"):
        list(batches)


def test_credentials_do_not_appear_in_repr(web: WebServer, s3: S3Server) -> None:
    web.files["a.txt"] = b"x"
    web.required_headers = {"Authorization": f"Bearer {SECRET}"}
    headers = {"headers": {"Authorization": f"Bearer {SECRET}"}}
    signed = f"http://ann:{SECRET}@{web.host}/a.txt?X-Amz-Signature={SECRET}"
    sources = [
        Files(web.address("a.txt"), storage_options=headers),
        Files(s3.put("a.txt", b"x"), storage_options=s3.options),
    ]
    for files in sources:
        splits = splits_of(files)
        assert records_of(splits) == [(0, "x")]
        assert SECRET not in repr(splits) + repr(files)
    web.required_headers = {}
    splits = splits_of(signed)
    assert records_of(splits) == [(0, "x")]
    assert SECRET not in repr(splits)
    assert f"http://{web.host}/a.txt?…" in repr(splits)


@pytest.mark.usefixtures("quick")
def test_credentials_do_not_appear_in_errors_or_logs(
    web: WebServer, s3: S3Server, nobody: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "map_reduce")
    signed = f"http://ann:{SECRET}@{web.host}/a.txt?X-Amz-Signature={SECRET}"
    web.files["a.txt"] = b"x"
    errors: list[InputError] = []

    def fails(data: Any) -> None:
        with pytest.raises(InputError) as caught:
            describe_input(data)
        errors.append(caught.value)

    for fault in ("503", "reset"):
        web.failing["a.txt"] = 1000, fault
        fails(signed)
    web.failing.clear()
    web.required_headers = {"Authorization": "none"}
    fails(signed)
    assert "no access to" in str(errors[-1])
    web.required_headers = {}
    fails(signed.replace("a.txt", "none.txt"))
    once = {"retries": {"max_attempts": 0}}
    nowhere = {**s3.options, "endpoint_url": f"http://{nobody}", "config_kwargs": once}
    fails(Files("s3://books/a.txt", storage_options=nowhere))
    for error in errors:
        seen: BaseException | None = error
        # Follow the exception chain, as a traceback does.
        while seen is not None:
            assert SECRET not in str(seen)
            seen = seen.__cause__ or (None if seen.__suppress_context__ else seen.__context__)
    assert "requesting" in caplog.text
    assert SECRET not in caplog.text


def test_s3_credentials_are_read_from_environment(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = s3.put("a.txt", b"x")
    with pytest.raises(InputUnreadableError, match=r"no access to 's3://books/a.txt': .*'anon'"):
        describe_input(address)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "any")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    assert records(address) == [(0, "x")]


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("https://ann:word@host/a?key=1#top", "https://host/a?…"),  # pragma: allowlist secret
        ("https://token@host?key=1", "https://host?…"),
        ("sftp://ann:word@host/a?.txt", "sftp://host/a?.txt"),  # pragma: allowlist secret
        ("abfs://container@account.host/a", "abfs://container@account.host/a"),
    ],
)
def test_urls_are_shown_without_passwords_and_queries(address: str, expected: str) -> None:
    assert redact_url(address) == expected


def test_unserializable_storage_options_are_rejected() -> None:
    with pytest.raises(ConfigError, match="only contain strings and numbers"):
        describe_input(Files("s3://books/a", storage_options={"session": object()}))
    with pytest.raises(ConfigError, match="storage_options must be a dict"):
        Files("s3://books/a", storage_options="anon")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("address", "without", "advice"),
    [
        ("s3://books/a", "fsspec", r"pip install s3fs"),
        ("s3://books/a", "s3fs", r"pip install s3fs"),
        ("gs://books/a", "gcsfs", r"pip install gcsfs"),
        ("https://{nobody}/a", "aiohttp", r"pip install fsspec aiohttp"),
        ("hdfs://{nobody}/a", "hdfs_native", r"pip install hdfs-native"),
        (
            "webhdfs://{nobody}/a",
            "requests",
            "pip install fsspec, and the package that it needs",
        ),
    ],
)
def test_missing_optional_dependency_error_shows_install_command(
    address: str, without: str, advice: str, nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = address.format(nobody=nobody)
    connections.disconnect()
    hide(monkeypatch, without)
    with pytest.raises(InputUnreadableError, match=f"to use '{address}', run {advice}"):
        describe_input(address)


def hide(monkeypatch: pytest.MonkeyPatch, package: str) -> None:
    """Simulate that ``package`` is not installed."""
    uses = {"aiohttp": "fsspec.implementations.http", "requests": "fsspec.implementations.webhdfs"}
    known = sys.modules["fsspec.registry"]._registry
    for name in [name for name in sys.modules if name.startswith(f"{package}.")]:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setitem(sys.modules, package, None)
    if package in uses:
        monkeypatch.delitem(sys.modules, uses[package], raising=False)
    for scheme in list(known):
        monkeypatch.delitem(known, scheme)


def test_unknown_url_scheme_raises_error() -> None:
    with pytest.raises(InputUnreadableError, match=r"cannot read 'books://a': .*not known: books"):
        describe_input("books://a")


def test_the_test_setup_blocks_connections_beyond_loopback() -> None:
    from loopback_only import is_loopback_host

    assert all(map(is_loopback_host, ["127.0.0.1", "::1", "localhost", None, b"127.0.0.1"]))
    assert not any(map(is_loopback_host, ["host.invalid", "192.0.2.1", "169.254.0.1", b"10.0.0.1"]))


@pytest.mark.parametrize("supports_ranges", [True, False])
def test_the_types_of_a_remote_file_are_inferred(web: WebServer, supports_ranges: bool) -> None:
    web.files["n.csv"], web.supports_ranges = b"n\n1\n", supports_ranges
    [record] = read_records(Csv(web.address("n.csv"), types="infer"))
    assert record.value == {"n": 1}
