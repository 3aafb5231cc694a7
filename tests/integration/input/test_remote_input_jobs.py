"""Jobs over remote files, which the workers read directly."""

from __future__ import annotations

import gzip
from collections.abc import Iterator

import pytest
from expected_warnings import warns_of_skipped

pytest.importorskip("moto", reason="of the extra test")

import remote_functions
from loopback_only import loopback_only
from remote_functions import CountOdd, city, first, numbers
from store_servers import (
    KEY,
    SECRET,
    S3Server,
    WebServer,
    closing_store_connections,
    s3_server,
    web_server,
)

from map_reduce import Files, Options, ServerInterface, reducers
from map_reduce.cli.entry_point import main
from map_reduce.errors import ConfigError
from map_reduce.files import Csv
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

WORDS = "".join(f"{'odd' if number % 2 else 'even'} {number}\n" for number in range(300_000))


@pytest.fixture(scope="module", autouse=True)
def guard() -> Iterator[None]:
    with loopback_only(), closing_store_connections():
        yield


@pytest.fixture(scope="module")
def web() -> Iterator[WebServer]:
    with web_server() as server:
        server.files["words.txt"] = WORDS.encode()
        yield server


@pytest.fixture(scope="module")
def s3() -> Iterator[S3Server]:
    with s3_server() as server:
        yield server


@pytest.fixture(scope="module")
def here(s3: S3Server) -> Iterator[ServerInterface]:
    """An embedded server, started after ``s3`` so that its workers inherit the network guard."""
    with ServerInterface(slots=2, quiet=True) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(s3: S3Server) -> Iterator[ServerInterface]:
    with (
        LocalCluster(2) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("where", ["here", "cluster"])
def test_workers_read_from_http_and_s3(
    where: str, web: WebServer, s3: S3Server, request: pytest.FixtureRequest
) -> None:
    server: ServerInterface = request.getfixturevalue(where)
    for number in range(3):
        s3.put(f"sales/{number}.csv", b"city,amount\nRome,%d\nOslo,1\n" % number)
    job = server.startup(web.address("words.txt"), numbers, reducers.sum)
    assert job.result() == {True: 300_000}
    assert server.startup(web.address("words.txt"), first, reducers.sum, sort=True).result() == {
        "even": 150_000,
        "odd": 150_000,
    }
    sales = Csv("s3://books/sales/*.csv", storage_options=s3.options)
    assert server.startup(sales, city, reducers.sum).result() == {"Rome": 3, "Oslo": 3}
    explanation = server.explain(sales, city, reducers.sum)
    assert SECRET not in str(explanation)
    with server.dataset(sales) as kept:
        assert server.startup(kept, city, reducers.sum).result() == {"Rome": 3, "Oslo": 3}


def test_client_downloads_file_if_server_has_no_range_support(
    web: WebServer, here: ServerInterface
) -> None:
    web.supports_ranges = False
    try:
        job = here.startup(web.address("words.txt"), numbers, reducers.sum)
        assert job.result() == {True: 300_000}
    finally:
        web.supports_ranges = True


def test_worker_error_reveals_no_credentials(
    s3: S3Server, here: ServerInterface, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = s3.put("a.txt", b"odd\nbroken\n\n")
    files = Files(address, storage_options=s3.options)
    job = here.startup(files, first, reducers.sum, options=Options(on_bad_record="skip:1"))
    with warns_of_skipped("1 bad record"):
        assert job.result() == {"odd": 1, "broken": 1}
    assert [bad.where for bad in job.skipped] == [f"line 3 of {address}"]
    assert SECRET not in repr(job.skipped) + str(job.explain()) + str(job.report)


@pytest.mark.slow
def test_cli_reads_and_writes_s3(
    s3: S3Server, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.put("shell/a.txt", b"odd\n")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "any")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    function = f"{remote_functions.__file__}:first"
    command = ["run", "s3://books/shell/*", "--map", function, "--reduce", "sum"]
    assert main(command) == 0
    out, error = capfd.readouterr()
    assert out == "odd\t1\n"
    assert SECRET not in error
    results = ["--output", "s3://books/results", "--by", "str", "--format", "csv.gz"]
    assert main([*command, *results]) == 0
    assert s3.files.ls("books/results", detail=False) == ["books/results/odd.csv.gz"]
    assert gzip.decompress(s3.files.cat_file("books/results/odd.csv.gz")) == b"odd,1\n"


@pytest.mark.parametrize("save_as", ["", "jsonl.gz"])
def test_results_are_saved_to_s3(s3: S3Server, here: ServerInterface, save_as: str) -> None:
    job = here.startup(["odd", "odd"], first, reducers.sum, save_as=save_as)
    if save_as:
        with pytest.raises(ConfigError, match="start the job without save_as"):
            job.save("s3://books/by", by=str, storage_options=s3.options)
    folder = f"s3://books/{save_as or 'saved'}"
    [address] = job.save(folder, "jsonl.gz", storage_options=s3.options)
    assert address == f"{folder}/part-00000.jsonl.gz"
    assert gzip.decompress(s3.files.cat_file(address)) == b'["odd", 2]\n'


def test_s3_credentials_are_taken_from_environment(
    s3: S3Server, here: ServerInterface, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = s3.put("a.txt", b"odd\n")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    assert here.startup(address, first, reducers.sum).result() == {"odd": 1}


@pytest.mark.slow
def test_mrjob_programs_read_and_write_s3(
    s3: S3Server, here: ServerInterface, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    input_address = s3.put("programs/in.txt", b"odd even\nodd\n")
    wanted = s3.put("programs/wanted.txt", b"odd")
    job = CountOdd([input_address, "--files", wanted, "--output-dir", "s3://books/programs/out"])
    with MRJobRunner(job, here) as runner:
        runner.run()
        assert dict(job.parse_output(runner.cat_output())) == {"odd": 2}
    assert s3.files.cat_file("books/programs/out/part-00000") == b'"odd"\t2\n'

    fs, folder = runner.fs, "s3://books/programs/out"
    fs.touchz(f"{folder}/deep/empty")
    assert [*fs.ls(f"{folder}*")] == [f"{folder}/deep/empty", f"{folder}/part-00000"]
    assert (b"".join(fs.cat(folder)), fs.du(folder)) == (b'"odd"\t2\n', 8)
    s3.put("programs/out/deep/more", b"odd\n")
    for address in (folder, f"{folder}/", "s3://books/programs/ou*"):
        with MRJobRunner(CountOdd([address, "--files", wanted]), here) as runner:
            runner.run()
            assert dict(job.parse_output(runner.cat_output())) == {"odd": 1}
    fs.rm(folder)
    assert not fs.exists(folder)
