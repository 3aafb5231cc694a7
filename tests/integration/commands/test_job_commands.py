"""Commands that take a job id, and clients that are interrupted with Ctrl-C."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from waiting import eventually

from map_reduce.cli import doctor
from map_reduce.cli.entry_point import main
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.monitor import JobMonitor
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError, JobCancelledError, JobLostError
from map_reduce.messages import CancelJob, MarkFetched, ReleaseJob
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

WAIT_S = 60.0
GATED = """
import threading
from pathlib import Path
def gated(number, line):
    while not Path({gate!r}).exists():
        threading.Event().wait(0.01)
    return [(word, 1) for word in line.split()]
"""

Command = Callable[..., str]


def words(number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


@pytest.fixture
def address(local_cluster: LocalCluster) -> str:
    return str(local_cluster.nodes[0].address)


@pytest.fixture
def server(address: str) -> Iterator[ServerInterface]:
    with ServerInterface(address, quiet=True) as interface:
        yield interface
        for job in interface.jobs():
            # A node can still list a job that the test has just released.
            with contextlib.suppress(JobLostError):
                interface.attach(job.id).release()
        forgotten(interface)


def forgotten(server: ServerInterface, job_id: str = "") -> None:
    """Wait until no node lists a job whose id starts with ``job_id``."""
    eventually(lambda: not any(job.id.startswith(job_id) for job in server.jobs()))


@pytest.fixture
def command(address: str, capsys: pytest.CaptureFixture[str]) -> Command:
    """A command runner that checks the exit status, and returns stdout (stderr on failure)."""

    def call(*arguments: object, status: int = 0) -> str:
        capsys.readouterr()
        assert main([*map(str, arguments), "--address", address]) == status
        output = capsys.readouterr()
        return output.err if status else output.out

    return call


def gated(folder: Path) -> tuple[Path, Path]:
    """Write a module whose map function waits for a gate file, and return both paths."""
    path, gate = folder / "gated.py", folder / "gate"
    path.write_text(GATED.format(gate=str(gate)))
    return path, gate


def test_fetch_release_and_cancel_accept_id_prefix(
    server: ServerInterface, command: Command, tmp_path: Path
) -> None:
    job = server.startup(["b a", "b"], words, total, sort=True)
    beginning = job.id[:10].upper()
    # Fetch twice, to check that fetching does not delete the results.
    for _ in range(2):
        assert command("fetch", beginning) == "a\t1\nb\t2\n"
    command("fetch", beginning, "--output", tmp_path / "out", "--format", "csv")
    assert (tmp_path / "out" / "part-00000.csv").read_text() == "a,1\nb,2\n"
    assert "is no longer running: its state is done" in command("cancel", beginning)
    assert server.attach(beginning).id == job.id
    assert "was released" in command("release", beginning)
    forgotten(server, job.id)
    assert "no job on the cluster matches" in command("release", beginning, status=1)
    with pytest.raises(JobLostError, match="no job on the cluster matches"):
        server.attach(beginning)


def test_logs_command_shows_task_output(server: ServerInterface, command: Command) -> None:
    def talking(number: int, line: str) -> list[tuple[str, int]]:
        print("\x1b[2Jread", line)
        return [(line, 1)]

    job = server.startup(["a"], talking, total)
    assert command("logs", job.id[:8], "--follow") == "[task 0] ?[2Jread a\n"
    job.result(WAIT_S)
    # The logs remain available after the job is released.
    assert command("logs", job.id[:8]) == "[task 0] ?[2Jread a\n"


def test_cancel_command_cancels_running_job(
    server: ServerInterface, command: Command, tmp_path: Path
) -> None:
    namespace: dict[str, Callable[..., object]] = {}
    exec(gated(tmp_path)[0].read_text(), namespace)
    job = server.startup(["a"], namespace["gated"], total, name="mistake")  # type: ignore[arg-type]
    assert command("cancel", job.id[:8]) == f"job {job.id[:8]} (mistake) is cancelled\n"
    with pytest.raises(JobCancelledError):
        job.result(WAIT_S)


def test_cancel_succeeds_even_if_owner_releases_job_immediately(
    server: ServerInterface, command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespace: dict[str, Callable[..., object]] = {}
    exec(gated(tmp_path)[0].read_text(), namespace)
    job = server.startup(["a"], namespace["gated"], total, name="mistake")  # type: ignore[arg-type]
    send = JobPoller.send

    def tell_and_release(source: JobPoller, message: CancelJob) -> bool:
        told = send(source, message)
        job.release()
        forgotten(server, job.id)
        return told

    monkeypatch.setattr(JobPoller, "send", tell_and_release)
    monkeypatch.setattr(
        JobHandle, "release", lambda job: send(job._monitor._poller, ReleaseJob(job.id))
    )
    assert command("cancel", job.id[:8]) == f"job {job.id[:8]} (mistake) is cancelled\n"


def test_ambiguous_id_prefix_lists_matching_jobs(server: ServerInterface, command: Command) -> None:
    jobs: dict[str, JobHandle] = {}
    # Start jobs until two ids have the same first hex digit, which takes at most 17 jobs.
    while len(jobs) == len({job_id[0] for job_id in jobs}):
        job = server.startup(["a"], words, total)
        jobs[job.id] = job
    both = [job_id for job_id in jobs if job_id[0] == job.id[0]]
    with pytest.raises(ConfigError, match="matches 2 jobs") as error:
        server.attach(job.id[0])
    assert all(job_id[:8] in str(error.value) for job_id in both)
    assert "matches 2 jobs" in command("cancel", job.id[0], status=2)
    assert "specify a job by its id" in command("cancel", "", status=2)


def test_json_output_is_valid_for_every_job_state(
    server: ServerInterface, command: Command, tmp_path: Path
) -> None:
    def fail(number: int, line: str) -> list[tuple[str, int]]:
        raise ValueError(line)

    # Track this test's jobs, because a node might still list a job from another test.
    own_jobs: list[str] = []

    def phases() -> dict[str, str]:
        lists = (
            json.loads(command("jobs", "--json")),
            json.loads(command("status", "--json"))["jobs"],
        )
        found = [
            {job["id"]: job["phase"] for job in jobs if job["id"] in own_jobs} for jobs in lists
        ]
        assert found[0] == found[1]
        return found[0]

    namespace: dict[str, Callable[..., object]] = {}
    exec(gated(tmp_path)[0].read_text(), namespace)
    cancelled = server.startup(["a"], namespace["gated"], total)  # type: ignore[arg-type]
    own_jobs.append(cancelled.id)
    assert phases()[cancelled.id] in ("waiting", "map")
    command("cancel", cancelled.id)
    done, failed = server.startup(["a"], words, total), server.startup(["a"], fail, total)
    own_jobs += [done.id, failed.id]
    done.wait(WAIT_S)
    eventually(lambda: failed.state == "failed")
    assert phases() == {cancelled.id: "cancelled", done.id: "done", failed.id: "failed"}


def test_ring_command_prints_valid_json(
    local_cluster: LocalCluster, address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def is_whole() -> bool:
        status = main(["ring", "--json", "--address", address])
        told = json.loads(capsys.readouterr().out)
        assert len(told["members"]) == len(local_cluster.nodes)
        assert status == (0 if told["whole"] else 1)
        return told["whole"]

    eventually(is_whole)


def test_a_ring_with_missing_nodes_has_its_own_exit_status(
    address: str, command: Command, capsys: pytest.CaptureFixture[str]
) -> None:
    command("ring", "--wait", str(WAIT_S), "--nodes", "3")
    assert main(["ring", "--nodes", "4", "--json", "--address", address]) == 6
    told = json.loads(capsys.readouterr().out)
    assert (told["healthy"], told["status"]) == (False, 6)
    (problem,) = told["problems"]
    expected = {"word": "nodes", "node": "", "text": "3 of 4 nodes are in the ring", "status": 6}
    assert problem.items() >= expected.items()
    assert "cluster size is now 3 nodes" in command("ring", "--accept")
    assert json.loads(command("ping", "--json")) == {
        "address": address,
        "healthy": True,
        "status": 0,
        "problems": [],
        "seen_at_s": pytest.approx(time.time(), abs=WAIT_S),
    }
    assert command("ping", "--alive") == f"{address} is reachable\n"


@pytest.mark.parametrize("compiled", [None, object()])
def test_doctor_reports_missing_c_extension(monkeypatch, compiled):
    native = SimpleNamespace(compiled=compiled, IS_FREE_THREADED=False)
    monkeypatch.setattr(doctor, "native", native)
    told = [line for line in doctor._check_machine(None) if "without the C extension" in line.text]
    assert [line.status for line in told] == ([0] if compiled is None else [])


def test_doctor_reports_problems_with_suggested_fixes(
    command: Command,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    well = command("doctor")
    assert "3 nodes are reachable" in well
    assert well.endswith("no problems\n")
    monkeypatch.setenv("MR_HOST", "192.0.2.1")
    monkeypatch.setenv("MR_DATA_FOLDER", str(tmp_path))
    monkeypatch.setenv("MR_SLOT", "3")
    monkeypatch.setenv("MR_SERVICE_HOST", "of a Kubernetes service, and none of our business")
    tmp_path.chmod(0o777)
    capsys.readouterr()
    assert main(["doctor"]) == 2
    output = capsys.readouterr().out
    assert f"chmod o-w {tmp_path}" in output
    assert "map-reduce certs issue NAME --host 192.0.2.1" in output
    assert "map-reduce cluster --nodes 3 --detach" in output
    assert "MR_SLOT is not a setting\n         fix: rename it to MR_SLOTS" in output
    assert "3 to fix" in output


def test_ctrl_c_exits_client_but_leaves_job_running(
    address: str, server: ServerInterface, tmp_path: Path
) -> None:
    path, gate = gated(tmp_path)
    (tmp_path / "text.txt").write_text("a b\n")
    arguments = ["text.txt", "--map", f"{path}:gated", "--reduce", "sum", "--address", address]
    with subprocess.Popen(
        [sys.executable, "-m", "map_reduce", "run", *arguments],
        stderr=subprocess.PIPE,
        text=True,
        cwd=tmp_path,
    ) as client:
        assert client.stderr is not None
        begun = next(line for line in client.stderr if "started; to cancel" in line)
        found = re.search(r"job ([0-9a-f]{64}) started.* map-reduce cancel ([0-9a-f]+) ", begun)
        assert found is not None
        client.send_signal(signal.SIGINT)
        output = client.stderr.read()
        assert client.wait(WAIT_S) == 130
    assert "Traceback" not in output
    assert f"job {found[2]} (gated) is still running" in output
    assert f"map-reduce cancel {found[2]} --address {address}" in output
    gate.touch()
    assert server.attach(found[1]).result(WAIT_S) == {"a": 1, "b": 1}


def test_command_suggested_after_ctrl_c_completes_the_save(
    server: ServerInterface,
    command: Command,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    server.read([{"old": 0}]).save(tmp_path / "my rows", "csv")
    rows = server.read([{"number": 1}])
    with monkeypatch.context() as patch:
        patch.setattr(JobMonitor, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            rows.save(tmp_path / "my rows", "csv", mode="overwrite", header=["n"])
    output = capsys.readouterr().err
    advice = re.search(r"map-reduce (fetch .*), or", output)
    assert advice is not None, output
    arguments = shlex.split(advice[1])
    error = command(*arguments[:2], status=1)
    assert "--output FOLDER" in error
    assert "save_as" not in error
    assert main(arguments) == 0
    assert [path.read_text() for path in (tmp_path / "my rows").glob("*.csv")] == ["n\n1\n"]


def test_jobs_command_counts_all_copies_of_a_dataset(
    server: ServerInterface, command: Command
) -> None:
    dataset = server.dataset([os.urandom(200_000)])

    def copies() -> int:
        jobs = json.loads(command("jobs", "--json"))
        return sum(job["disk_bytes"] for job in jobs if job["id"] == dataset.id) // 200_000

    eventually(lambda: copies() == 3)


@pytest.mark.parametrize("way", ["wait", "save", "fetch", "input"])
def test_job_is_marked_as_fetched_only_if_its_results_were_consumed(
    server: ServerInterface,
    command: Command,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    way: str,
) -> None:
    send, accepted = JobPoller.send, []

    def record(poller: JobPoller, message: MarkFetched) -> bool:
        if is_accepted := send(poller, message):
            accepted.append(message)
        return is_accepted

    monkeypatch.setattr(JobPoller, "send", record)
    job = server.startup(["a"], words, total)
    ways: dict[str, Callable[[], object]] = {
        "wait": job.wait,
        "save": lambda: job.save(tmp_path / "out"),
        "fetch": lambda: command("fetch", job.id),
        "input": lambda: server.read(job).collect(),
    }
    ways[way]()
    assert (MarkFetched(job.id) in accepted) == (way != "wait")


PROGRAM = """
import os, signal, sys
from map_reduce import ServerInterface

server = ServerInterface(sys.argv[1], quiet=True)
job = server.startup(["a"], lambda number, item: signal.pause(), len, name="long")
os.kill(os.getpid(), signal.SIGINT)
signal.pause()
"""


def test_interrupted_script_lists_jobs_that_are_still_running(
    address: str, server: ServerInterface
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, address],
        stderr=subprocess.PIPE,
        text=True,
        timeout=WAIT_S,
        env=os.environ,
    )
    assert "KeyboardInterrupt" in done.stderr
    assert "(long) is still running" in done.stderr
    [job] = server.jobs()
    assert job.phase in ("waiting", "map")
