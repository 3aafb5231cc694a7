"""Reading and writing HDFS on real Hadoop servers, which ``scripts/suites/hadoop`` downloads."""

from __future__ import annotations

import gzip
import io
from collections.abc import Iterator
from typing import Any

import hadoop_server
import pytest

pytest.importorskip("hdfs_native", reason="of the extra hdfs")
pytest.importorskip("pyarrow", reason="of the extra parquet")

import pyarrow
from hadoop_server import BLOCK_BYTES, Hadoop, hadoop
from pyarrow import parquet
from reader_helpers import records_of
from store_servers import closing_store_connections

from map_reduce import Csv, Files, JsonLines, Parquet, ServerInterface, reducers
from map_reduce.cli.entry_point import main
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.errors import InputMissingError, InputUnreadableError, OutputError
from map_reduce.messages import Storage
from map_reduce.readers.storage import file_systems, remote, timeouts, uploads

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(hadoop_server.missing()), reason=hadoop_server.missing()),
]


def first(number: int, line: str) -> list[tuple[str, int]]:
    return [(line.split()[0], 1)]


def numbers(number: int, line: str) -> list[tuple[bool, int]]:
    return [(line.split()[1] == str(number), 1)]


def city(number: int, row: dict[str, Any]) -> list[tuple[str, int]]:
    return [(row["city"], int(row["amount"]))]


WORDS = "".join(f"{'odd' if number % 2 else 'even'} {number}\n" for number in range(400_000))


@pytest.fixture(scope="module")
def server(
    allow_one_open_socket: None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Hadoop]:
    with closing_store_connections(), hadoop(tmp_path_factory.mktemp("hadoop")) as server:
        yield server


@pytest.fixture(scope="module", params=["hdfs", "webhdfs"])
def root(server: Hadoop, request: pytest.FixtureRequest) -> str:
    """The file system's root URL, for either the native client or WebHDFS."""
    if request.param == "hdfs":
        return server.address
    if not hadoop_server.has_web():
        pytest.skip("the web interface needs Jersey: apt install libjersey1-servlet-java")
    return server.web_address


@pytest.fixture(scope="module")
def files(server: Hadoop, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """An HDFS client for uploading test files."""
    options = file_systems.file_system_class("hdfs")._get_kwargs_from_urls(server.address)
    files = file_systems.open_file_system("hdfs", options, (20, 20))
    large = tmp_path_factory.mktemp("words") / "large.txt"
    large.write_bytes(WORDS.encode())
    # A busy NameNode can refuse any block after the second, so repeat the upload as a save does.
    store = remote.open_store(f"{server.address}/words", Storage())
    store.call_with_retries(lambda: uploads.upload(files, large, "/words/large.txt", bool)).commit()
    table = io.BytesIO()
    parquet.write_table(pyarrow.table({"city": ["Rome", "Oslo"], "amount": [3, 4]}), table)
    for path, data in {
        "words/old.log": gzip.compress(b"odd 0\n"),
        "names/a1.txt": b"one\n",
        "names/a#2.txt": b"two\n",
        "names/a": b"none\n",
        "names/.a3.txt": b"none\n",
        "sales/a.csv": b"city;amount\r\nRome;3\r\nOslo;4\r\n",
        "sales/a.jsonl": b'{"city": "Rome", "amount": 3}\n{"city": "Oslo", "amount": 4}\n',
        "sales/tables/year=2024/a.parquet": table.getvalue(),
    }.items():
        files.pipe_file(f"/{path}", data)
    return files


@pytest.fixture(scope="module")
def here() -> Iterator[ServerInterface]:
    with ServerInterface(slots=2, quiet=True) as server:
        yield server


def read(address: str) -> Iterator[str]:
    """Read a file's lines in this process, one split at a time."""
    splits = plan_file_splits(describe_input(address), 2).splits  # type: ignore[arg-type]
    return (line for _, line in records_of((split, None) for split in splits))


def test_workers_read_files_of_every_kind(root: str, files: Any, here: ServerInterface) -> None:
    assert len(WORDS) > 4 * BLOCK_BYTES
    assert here.startup(f"{root}/words/*.txt", numbers, reducers.sum).result() == {True: 400_000}
    every = here.startup(f"{root}/words/*", first, reducers.sum)
    assert every.result() == {"even": 200_000, "odd": 200_001}
    for table in (
        Csv(f"{root}/sales/a.csv"),
        JsonLines(f"{root}/sales/a.jsonl"),
        Parquet(f"{root}/sales/tables"),
    ):
        assert here.startup(table, city, reducers.sum).result() == {"Rome": 3, "Oslo": 4}


def test_special_characters_in_paths_and_globs_are_handled(
    root: str, files: Any, here: ServerInterface
) -> None:
    for path, found in (
        ("a?.txt", {"one": 1}),
        ("a#2.txt", {"two": 1}),
        ("a*", {"none": 1, "one": 1, "two": 1}),
    ):
        assert here.startup(f"{root}/names/{path}", first, reducers.sum).result() == found


def test_unreadable_path_is_named_in_the_error(
    root: str, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    files.pipe_file("/closed/a.txt", b"x")
    files.client.set_permission("/closed/a.txt", 0o600)
    for path, error, says in (
        ("none.txt", InputMissingError, "no file '.*/none.txt'"),
        ("none/*", InputMissingError, "matches no file"),
        ("names", InputUnreadableError, r"is a folder; .* pass '.*/names/\*'"),
    ):
        with pytest.raises(error, match=says):
            describe_input(f"{root}/{path}")
    monkeypatch.setenv("HADOOP_USER_NAME", "somebody")
    with pytest.raises(InputUnreadableError, match=r"no access to .*: Permission denied: user="):
        next(read(f"{root}/closed/a.txt"))


def test_data_node_killed_during_read_raises_error_after_retries(
    root: str, server: Hadoop, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", len(WORDS) // 4)
    records = read(f"{root}/words/large.txt")
    lines = [next(records)]
    server.kill_data()
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.01,))
    with pytest.raises(InputUnreadableError, match="after several tries: "):
        lines.extend(records)
    assert lines == WORDS.splitlines()[: len(lines)]
    server.start_data()
    assert [*read(f"{root}/words/large.txt")] == WORDS.splitlines()


def test_results_are_saved_to_hdfs(root: str, files: Any, here: ServerInterface) -> None:
    folder = f"/results/{root.partition(':')[0]}"
    options = {} if root.startswith("hdfs") else {"user": files.info("/words")["owner"]}
    for save_as in ("", "csv.gz"):
        job = here.startup(["odd", "odd"], first, reducers.sum, save_as=save_as)
        with pytest.raises(OutputError, match="words is not empty"):
            job.save(f"{root}/words", "csv.gz", storage_options=options)
        [address] = job.save(f"{root}{folder}/{save_as}x", "csv.gz", storage_options=options)
        assert address == f"{root}{folder}/{save_as}x/part-00000.csv.gz"
        assert (
            gzip.decompress(files.cat_file(f"{folder}/{save_as}x/part-00000.csv.gz")) == b"odd,2\n"
        )


def test_saved_files_appear_only_after_successful_save(root: str, files: Any) -> None:
    folder = f"/together/{root.partition(':')[0]}"
    options = {} if root.startswith("hdfs") else {"user": files.info("/words")["owner"]}
    files.pipe_file(f"{folder}/.a.txt.0123abcd.unfinished", b"of a program that was killed")

    def seen() -> list[str]:
        return [path for path in files.ls(folder, detail=False) if "/." not in path]

    def parts(fails: bool) -> Iterator[Any]:
        yield [[("a", 1)]]
        assert seen() == []
        if fails:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        save(parts(fails=True), open_destination(root + folder, options), "text")
    assert seen() == []
    save(parts(fails=False), open_destination(root + folder, options), "text", by=str)
    assert files.ls(folder, detail=False) == [f"{folder}/a.txt"]


def test_command_line_reads_from_and_writes_to_hdfs(
    server: Hadoop, files: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    command = ["run", f"{server.address}/names/a?.txt", "--map", "words", "--reduce", "sum"]
    assert main([*command, "--output", f"{server.address}/shell", "--format", "csv"]) == 0
    assert files.cat_file("/shell/part-00000.csv") == b"one,1\n"
    assert main([*command, "--output", f"{server.address}/shell"]) != 0
    assert "is not empty" in capfd.readouterr().err


def test_user_in_storage_options_is_rejected_in_favour_of_env_variable(server: Hadoop) -> None:
    with pytest.raises(InputUnreadableError, match="storage_options; set HADOOP_USER_NAME"):
        describe_input(Files(f"{server.address}/a.txt", storage_options={"user": "somebody"}))
