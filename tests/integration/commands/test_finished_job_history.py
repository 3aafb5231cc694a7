"""Job history outlives a job's results and its master, both in scripts and on rings."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from pathlib import Path

import pytest
from expected_warnings import warns_of_skipped
from memory_ring import MemoryRing
from waiting import eventually

from map_reduce import Options, ServerInterface, counter
from map_reduce.cli.entry_point import main
from map_reduce.client.history.records import find_cluster_record
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.errors import ConfigError, JobLostError, MapError
from map_reduce.job import Job
from map_reduce.messages import ListPastJobs
from map_reduce.scheduling.master.master import JobMaster

pytestmark = pytest.mark.long

WAIT_S = 60.0


def words(number: int, line: str) -> list[tuple[str, int]]:
    counter("lines").add()
    return [(word, int(word)) for word in line.split()]


def total(word: str, numbers: list[int]) -> int:
    return sum(numbers)


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty state folder, so that the test starts without any job history."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"


def test_embedded_jobs_are_listed_in_history_afterwards(
    state: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with ServerInterface(slots=1, quiet=True) as server:
        skip = Options(on_bad_record="skip:1")
        done = server.startup(["1 2", "\x1b[2Jx"], words, total, name="a\x1b[2J\nb", options=skip)
        with warns_of_skipped("1 bad record"):
            assert done.result(WAIT_S) == {"1": 1, "2": 2}
        failed = server.startup(["\x07"], words, total)
        with pytest.raises(MapError):
            failed.result(WAIT_S)
        # Nodes process the release of a job asynchronously.
        eventually(lambda: not server.jobs())
        assert [job.phase for job in server.history()] == ["failed", "done"]
        record = server.record(failed.id[:20])
        assert isinstance(record.error, ValueError)
        with pytest.raises(JobLostError, match="no job matches"):
            server.record("0" * 64)
        with pytest.raises(ConfigError, match="specify a job by its id"):
            server.record("")

    capsys.readouterr()
    assert main(["jobs"]) == main(["show", done.id[:20]]) == main(["show", failed.id[:20]]) == 0
    output = capsys.readouterr().out
    assert "jobs ran locally" in output
    # Counter increments from bad records are discarded.
    assert "lines 1" in output
    assert "skipped    1 record or key" in output
    assert "invalid literal for int()" in output
    assert f"in a debugger: map-reduce replay {failed.id[:8]} --pdb" in output
    assert output.replace("\n", "").isprintable()
    assert main(["logs", failed.id[:20]]) == 0
    assert "ran locally" in capsys.readouterr().err
    assert main(["jobs", "--scripts", "--json"]) == main(["show", "--json", done.id]) == 0
    list_jobs, _, shown = capsys.readouterr().out.partition("\n]\n")
    assert [job["kept"] for job in json.loads(list_jobs + "]")] == [False, False]
    assert json.loads(shown)["name"] == "a\x1b[2J\nb"


def test_unwritable_state_folder_does_not_affect_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    with ServerInterface(slots=1, quiet=True) as server:
        assert server.startup(["1"], words, total).result(WAIT_S) == {"1": 1}
        assert server.history() == []
    assert capfd.readouterr().err == ""


@pytest.fixture
def ring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryRing]:
    monkeypatch.setattr("map_reduce.scheduling.history.gossip.POLL_S", 0.2)
    memory_ring = MemoryRing(3, tmp_path)
    try:
        yield memory_ring
    finally:
        memory_ring.close()


def run(ring: MemoryRing) -> str:
    """Run a job, check its results, and return its id."""
    slots = len(ring.nodes)
    submitted = submit(ring.access, Job(words, total), describe_inputs(["1 2", "3"]), slots, {})
    job = JobHandle(ring.access, submitted, "words", show_progress=False)
    assert job.result(WAIT_S) == {"1": 1, "2": 2, "3": 3}
    return job.id


def all_remember_only(ring: MemoryRing, job_id: str) -> bool:
    lists = [node.history.list_jobs(ListPastJobs(math.inf)).lines for node in ring.nodes]
    return all([line.job_id for line in lines] == [job_id] for lines in lists)


def test_history_is_replicated_to_new_nodes_and_survives_full_restart(
    ring: MemoryRing, tmp_path: Path
) -> None:
    job_id = run(ring)
    eventually(lambda: all_remember_only(ring, job_id))
    ring.add()
    eventually(lambda: all_remember_only(ring, job_id))
    ring.close()
    again = MemoryRing(3, tmp_path)
    try:
        eventually(lambda: all_remember_only(again, job_id))
        record = find_cluster_record(again.access, job_id[:10])
        assert (record.state, record.counters) == ("done", {"lines": 2})
    finally:
        again.close()


def test_job_is_recorded_if_master_dies_before_announcing_completion(
    ring: MemoryRing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(JobMaster, "_add_to_history", lambda self: b"")
    job_id = run(ring)
    eventually(lambda: all_remember_only(ring, job_id))
