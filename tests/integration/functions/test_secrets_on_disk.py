"""Secrets from the environment are never written to disk, and later runs still work."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Cache, Options, ServerInterface, reducers
from map_reduce.client.history.records import find_script_record
from map_reduce.client.history.replay import load_stored_functions, replay_call
from map_reduce.errors import JobError, MapError
from map_reduce.mrjob import MRJob
from map_reduce.mrjob.compat import jobconf_from_env
from map_reduce.testing import ChaosCluster
from map_reduce.util.user_warnings import warn

pytestmark = pytest.mark.long

NAME = "SHOP_API_KEY"
TEXTS = ["cat", "dog", "cow"]
SKIPPING = Options(cache=True, on_bad_record="skip:1")


def new_key() -> str:
    return f"sk-{os.urandom(12).hex()}"


@pytest.fixture
def key(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv(NAME, key := new_key())
    return key


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


def files_with(key: str, *folders: Path) -> list[Path]:
    files = (path for folder in folders for path in folder.rglob("*") if path.is_file())
    return [path for path in files if key.encode() in path.read_bytes()]


def asking(key: str) -> Callable[[str], tuple[str, int]]:
    headers = {"X-Key": f"Token {key}"}

    def ask(text: str) -> tuple[str, int]:
        print("GET", headers)
        if text == "dog":
            raise ValueError(f"refused: {headers}")
        return text, len(headers)

    return ask


def test_cache_stores_no_failed_calls_or_printed_lines(
    server: ServerInterface, isolated_environment: Path
) -> None:
    # This key is not in an environment variable, so it cannot be redacted.
    key = new_key()
    pipeline = server.read(TEXTS, options=SKIPPING).map(asking(key), concurrency=2)
    for reused in (0, 2):
        job = pipeline.start()
        with warns_of_skipped("1 bad record"):
            assert job.result() == [("cat", 1), ("cow", 1)]
        assert job.report.cache == f"reused {reused} of 3 calls"
    assert files_with(key, isolated_environment / "cache") == []


def test_results_containing_secret_are_reused_without_storing_secret(
    server: ServerInterface, key: str, isolated_environment: Path
) -> None:
    links = server.read(TEXTS, options=SKIPPING).map(lambda text: f"{text}/{key}")
    pipeline = links.filter(lambda link: link[0] == "c" or int(link))
    for each in (pipeline, pipeline.distinct().sort()):
        for is_reused in (False, True):
            job = each.start(name=f"links of {key}")
            with warns_of_skipped("1 bad record"):
                assert job.result() == [f"cat/{key}", f"cow/{key}"]
            assert [bad.record for bad in job.bad_records()] == [f"dog/{key}"]
            assert job.report.cache.startswith("reused") == is_reused
    assert files_with(key, isolated_environment / "cache", isolated_environment / "state") == []


def test_changing_a_secret_invalidates_cached_results_that_contain_it(
    server: ServerInterface, monkeypatch: pytest.MonkeyPatch, isolated_environment: Path
) -> None:
    texts = server.read(["cat"], options=Options(cache=Cache(version="1")))
    for key in (new_key(), new_key()):
        monkeypatch.setenv(NAME, key)
        for reused in (0, 1):
            job = texts.map(lambda text: os.environ[NAME], concurrency=2).start()
            assert job.result() == [key]
            assert job.report.cache.startswith(f"reused {reused} of 1")
        assert files_with(key, isolated_environment / "cache", isolated_environment / "state") == []


def test_replay_restores_secret_from_environment(
    server: ServerInterface, key: str, isolated_environment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = asking(key)
    job = server.startup([f"/{key}"], lambda _, path: ask("dog"), reducers.first)
    with pytest.raises(MapError) as caught:
        job.result()
    assert key in str(caught.value.original)
    # Reading the history flushes its buffered entries to disk.
    server.history()
    assert files_with(key, isolated_environment / "cache", isolated_environment / "state") == []
    (call,) = find_script_record(job.id).failed_calls
    assert key.encode() not in call.pickled
    with pytest.raises(ValueError, match=key):
        replay_call(call, *load_stored_functions(job.id), pdb=False)
    monkeypatch.delenv(NAME)
    with pytest.raises(JobError, match=f"Set {NAME}"):
        load_stored_functions(job.id)


class Places(MRJob):
    def mapper(self, _: None, line: str) -> Iterator[tuple[str, str]]:
        for name in ("mapreduce.task.output.dir", "mapreduce.job.cache.files"):
            yield name, jobconf_from_env(name)


def test_mrjob_paths_matching_secret_value_are_not_redacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COOKIE_DOMAIN", "example.com")
    (path := tmp_path / "example.com.txt").write_text("a\n")
    output = tmp_path / "example.com"
    job = Places([str(path), "--files", str(path), "--output-dir", str(output)])
    with job.make_runner() as runner:
        runner.run()
        places = {place for _, place in job.parse_output(runner.cat_output())}
    assert places == {str(output), f"{path}#{path.name}"}


@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
def test_cluster_redacts_secrets_captured_by_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    with ChaosCluster(1, keep_data=True) as cluster, cluster.server() as server:
        # Set the secret after the node has started, so that only the script knows it.
        monkeypatch.setenv(NAME, key := new_key())
        ask = asking(key)
        links = server.read(TEXTS, options=SKIPPING).map(ask).map(lambda _: warn(key) or key)
        assert links.distinct().sort().collect() == [key]
        with pytest.raises(MapError) as caught:
            server.read(TEXTS).map(ask).collect()
        assert key in str(caught.value.original)
        assert len(server.history()) == 2
        cluster.stop(node := cluster.nodes[0])
        assert node.data_folder is not None
        assert {path.name for path in files_with(key, node.data_folder)} <= {"journal"}
