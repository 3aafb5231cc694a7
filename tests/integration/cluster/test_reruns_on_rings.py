"""Cached reruns that start while an identical job is still running without a client."""

from __future__ import annotations

import secrets
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import pytest
from waiting import WAIT_S, eventually

from map_reduce.client.cluster import outage
from map_reduce.client.jobs import duplicate_jobs, submission
from map_reduce.errors import ClusterError
from map_reduce.testing.cluster import ChaosCluster

# Each test has its own folder, which is part of the function's fingerprint.
pytestmark = pytest.mark.filterwarnings("ignore:.*starts over")

ITEMS = 12
CONCURRENCY = 2
WAITING = "waiting for job"
WARNING = "calls may be paid for twice"

PROGRAM = """
import os, signal, sys, time, types
from map_reduce import Options
from map_reduce.execution.files.file_log import paused

def ask(text):
    with open(FOLDER + "/calls", "a") as bill:
        bill.write(MARK[0])
    # The result must not depend on the gate.
    with paused():
        while not os.path.exists(FOLDER + "/gate"):
            time.sleep(0.02)
    return text.upper()

def ask_line(_, line):
    return [(ask(line), 1)]

def build(server, kind="calls", prefix="text", cache=True, **limits):
    texts, options = [f"{prefix} {n}" for n in range(12)], Options(cache=cache)
    limits = {"concurrency": 2, **limits}
    if kind == "calls":
        return server.read(texts, options=options).map(ask, **limits)
    if kind == "steps":
        return server.read(texts, options=options).map(ask)
    if kind == "after shuffle":
        counts = server.read(texts, options=options).count_by()
        return counts.map(lambda pair: ask(pair[0]))
    function = lambda _, text: [(ask(text), 1)]
    if kind == "startup with limits":
        options = Options(cache=cache, **limits)
    start = lambda: server.startup(texts, function, lambda _, ones: sum(ones), options=options)
    return types.SimpleNamespace(start=start)

if __name__ == "__main__":
    from map_reduce import ServerInterface
    signal.signal(signal.SIGINT, signal.default_int_handler)
    address, kind, concurrency = sys.argv[1:]
    print(len(build(ServerInterface(address), kind, concurrency=int(concurrency)).collect()))
"""


class Lab:
    """Runs ``PROGRAM`` in scripts or in this process. Its calls block until the gate opens."""

    def __init__(self, cluster, folder, cleanup):
        self.cluster = cluster
        self.folder = folder
        self.server = cleanup.enter_context(cluster.server())
        self._cleanup = cleanup
        # With equal code, the ring would take this for an earlier test's project that has moved.
        source = f"FOLDER = {str(folder)!r}\nMARK = {secrets.token_hex(8)!r}\n{PROGRAM}"
        (folder / "program.py").write_text(source)
        (folder / "calls").touch()
        self._names = {"__name__": "cell"}
        exec(source, self._names)
        cleanup.callback(self.open_gate)

    @property
    def calls(self):
        return (self.folder / "calls").stat().st_size

    def open_gate(self):
        (self.folder / "gate").touch()

    def build(self, kind="calls", server=None, **arguments):
        return self._names["build"](server or self.server, kind, **arguments)

    def start(self, kind="calls", **arguments):
        return self.build(kind, **arguments).start()

    def in_thread(self, function, *arguments):
        threads = self._cleanup.enter_context(ThreadPoolExecutor(1))
        self._cleanup.callback(self.open_gate)
        return threads.submit(function, *arguments)

    def collect_blocked(self, kind="calls", **arguments):
        """Call ``collect`` in a thread, and return the future once the run is waiting."""
        is_waiting = threading.Event()
        with mock.patch.object(
            duplicate_jobs, "print_notice", side_effect=lambda _: is_waiting.set()
        ):
            future = self.in_thread(self.build(kind, **arguments).collect)
            assert is_waiting.wait(WAIT_S)
        return future

    def start_and_interrupt(self, kind="calls", **arguments):
        """Act as a notebook cell that is stopped while its job makes calls."""
        job = self.start(kind, **arguments)
        eventually(lambda: self.calls)
        interrupt_wait(job)
        return job

    def run_script(self, kind="calls", concurrency=CONCURRENCY):
        address = str(self.cluster.running[0].address)
        command = [sys.executable, "program.py", address, kind, str(concurrency)]
        if kind == "command":
            flags = ["--map=program.py:ask_line", "--reduce=sum", "--cache", f"--address={address}"]
            command = [sys.executable, "-m", "map_reduce", "run", "input.txt", *flags]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        script = subprocess.Popen(command, cwd=self.folder, text=True, **pipes)
        self._cleanup.enter_context(script)
        self._cleanup.callback(script.kill)
        return script

    def run_and_kill_script(self, kind="calls"):
        script = self.run_script(kind)
        eventually(lambda: self.calls or script.poll() is not None)
        assert script.poll() is None, script.communicate()
        script.kill()
        script.wait()


def interrupt_wait(job):
    with (
        mock.patch.object(job._monitor, "status", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        job.result()


def read_awaited_id(script):
    """Return the job id in the command that a waiting script prints."""
    errors = ""
    for line in script.stderr:
        if WAITING in line:
            return line.partition("map-reduce cancel ")[2].split()[0]
        errors += line
    pytest.fail(f"the script exited with status {script.wait()} instead of waiting:\n{errors}")


def finish(script):
    output, errors = script.communicate(timeout=WAIT_S)
    assert output == f"{ITEMS}\n", errors


@pytest.fixture(scope="module")
def cluster():
    with ChaosCluster(1, slots=4) as ring:
        yield ring


@pytest.fixture
def lab(cluster, tmp_path):
    with ExitStack() as cleanup:
        yield Lab(cluster, tmp_path, cleanup)


@pytest.mark.long
def test_killed_script_repeats_no_calls_when_rerun_with_new_concurrency(lab):
    lab.run_and_kill_script()
    second = lab.run_script(concurrency=5)
    read_awaited_id(second)
    assert "has concurrency=2, rate=None" in next(second.stderr)
    lab.open_gate()
    finish(second)
    assert lab.calls == ITEMS


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["calls", "steps", "startup", "startup with limits"])
def test_start_returns_a_job_and_warns_while_an_equal_job_runs(lab, kind, capsys):
    first = lab.start_and_interrupt(kind)
    capsys.readouterr()
    second = lab.in_thread(lab.start, kind).result(WAIT_S)
    assert second.id in [job.id for job in lab.server.jobs()]
    warning = capsys.readouterr().err.partition(WARNING)[2]
    assert lab.server.attach(warning.split('"')[1]).id == first.id
    lab.open_gate()
    assert second.result(WAIT_S) == first.result(WAIT_S)
    lab.start(kind).wait(WAIT_S)
    assert WARNING not in capsys.readouterr().err


@pytest.mark.slow
def test_run_command_waits_for_an_equal_job(lab):
    (lab.folder / "input.txt").write_text("a\nb\n")
    lab.run_and_kill_script("command")
    second = lab.run_script("command")
    read_awaited_id(second)
    lab.open_gate()
    assert second.wait(WAIT_S) == 0
    assert lab.calls == 2


@pytest.mark.slow
def test_rerun_starts_if_the_earlier_job_is_stuck(lab, capsys, monkeypatch):
    monkeypatch.setattr(duplicate_jobs, "STALL_S_MAX", 1.0)
    lab.start_and_interrupt()
    second = lab.in_thread(lab.build().collect)
    eventually(lambda: lab.calls == 2 * CONCURRENCY)
    assert "has made no progress" in capsys.readouterr().err
    lab.open_gate()
    assert len(second.result(WAIT_S)) == ITEMS


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["calls", "steps", "after shuffle"])
def test_rerun_of_interrupted_cell_repeats_no_call(lab, kind, capsys):
    first = lab.start_and_interrupt(kind)
    second = lab.collect_blocked(kind, concurrency=3, rate="1000/s", retry=2)
    assert not second.done()
    lab.open_gate()
    assert second.result(WAIT_S) == first.result(WAIT_S)
    assert lab.calls == ITEMS
    assert WAITING not in capsys.readouterr().err, "the notice was repeated"
    assert not lab.server._session.claims


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["input", "user", "uncached"])
def test_unrelated_run_does_not_wait_for_earlier_job(lab, difference, monkeypatch):
    cache = difference != "uncached"
    lab.start_and_interrupt(cache=cache)
    if difference == "user":
        monkeypatch.setattr(submission, "user_name", lambda: "colleague")
    second = lab.build(prefix="other" if difference == "input" else "text", cache=cache)
    lab.in_thread(second.collect)
    eventually(lambda: lab.calls == 2 * CONCURRENCY)


@pytest.mark.slow
@pytest.mark.parametrize("is_same_server", [True, False])
def test_identical_jobs_run_concurrently_if_both_clients_are_alive(lab, is_same_server):
    lab.start()
    with lab.cluster.server() as other:
        second = lab.in_thread(lab.build(server=lab.server if is_same_server else other).collect)
        eventually(lambda: lab.calls == 2 * CONCURRENCY)
        lab.open_gate()
        second.result(WAIT_S)


@pytest.mark.slow
def test_waiting_scripts_do_not_duplicate_work_after_job_is_cancelled(lab):
    lab.run_and_kill_script()
    second = lab.run_script()
    first_id = read_awaited_id(second)
    third = lab.run_script()
    assert read_awaited_id(third) == first_id
    lab.server.attach(first_id).cancel()
    assert read_awaited_id(third) != first_id
    lab.open_gate()
    finish(second)
    finish(third)
    assert lab.calls <= ITEMS + CONCURRENCY


@pytest.mark.slow
def test_rerun_continues_after_the_earlier_job_fails(lab):
    first = lab.start_and_interrupt(calls_max=CONCURRENCY)
    second = lab.collect_blocked()
    lab.open_gate()
    assert len(second.result(WAIT_S)) == ITEMS
    assert first.state == "failed"
    assert lab.calls == ITEMS


@pytest.mark.slow
def test_script_interrupted_while_waiting_submits_no_job(lab):
    lab.run_and_kill_script()
    second = lab.run_script()
    first_id = read_awaited_id(second)
    second.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in second.communicate(timeout=WAIT_S)[1]
    running = [job.id for job in lab.server.jobs() if job.phase in ("waiting", "map")]
    assert [job_id[: len(first_id)] for job_id in running] == [first_id]


@pytest.mark.slow
def test_job_claim_is_released_when_wait_is_interrupted(lab):
    first = lab.start_and_interrupt()
    with (
        mock.patch.object(duplicate_jobs, "print_notice", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        lab.build().collect()
    session = lab.server._session
    assert list(session.claims) == [first.id]
    eventually(lambda: not session.query_status(session.last_members[0]).claims)


@pytest.mark.slow
def test_restarting_job_after_client_closes_repeats_no_calls(lab):
    with lab.cluster.server() as first:
        lab.start(server=first)
    open_gate_at_notice = mock.patch.object(
        duplicate_jobs, "print_notice", side_effect=lambda _: lab.open_gate()
    )
    with lab.cluster.server() as second, open_gate_at_notice:
        assert len(lab.build(server=second).collect()) == ITEMS
    assert lab.calls == ITEMS


@pytest.mark.slow
def test_outage_during_the_wait_is_reported_by_the_submission(tmp_path, monkeypatch):
    monkeypatch.setattr(outage, "JOB_LOST_S", 1.0)
    with ChaosCluster(1, slots=2) as cluster, ExitStack() as cleanup:
        lab = Lab(cluster, tmp_path, cleanup)
        lab.start_and_interrupt()
        second = lab.collect_blocked()
        cluster.kill(*cluster.running)
        with pytest.raises(ClusterError):
            second.result(WAIT_S)


@pytest.mark.slow
def test_rerun_keeps_waiting_when_the_master_dies(tmp_path):
    with ChaosCluster(3, slots=2) as cluster, ExitStack() as cleanup:
        lab = Lab(cluster, tmp_path, cleanup)
        first = lab.start_and_interrupt()
        second = lab.collect_blocked()
        cluster.kill(cluster.master_of(first.id))
        eventually(lambda: first._monitor.status().epoch > 1)
        assert not second.done()
        lab.open_gate()
        assert second.result(WAIT_S) == first.result(WAIT_S)
        assert lab.calls <= ITEMS + CONCURRENCY
