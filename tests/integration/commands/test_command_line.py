"""End-to-end tests of the ``map-reduce`` command."""

from __future__ import annotations

import gzip
import json
import os
import signal
import subprocess
import sys
import threading

import psutil
import pytest

from map_reduce.cli.entry_point import main

pytestmark = pytest.mark.long

COMMAND = [sys.executable, "-m", "map_reduce"]

JOBS = """
import helper

def words(number, line):
    return [(helper.clean(word), 1) for word in line.split()]

def total(word, counts):
    return sum(counts)
"""

HELPER = """
def clean(word):
    return word.strip(".,").lower()
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    (tmp_path / "helper.py").write_text(HELPER)
    (tmp_path / "text.txt").write_text("One two, two.\nThree three THREE\n")
    return tmp_path


def call(*arguments, folder=None, timeout=60):
    return subprocess.run(
        [*COMMAND, *map(str, arguments)],
        capture_output=True,
        text=True,
        cwd=folder,
        timeout=timeout,
        check=False,
    )


def test_warnings_are_printed_as_plain_messages(folder):
    (folder / "a.jsonl").write_text('{"a": 1}')
    (folder / "a.md").write_text("Notes")
    done = call("run", "a.*", "--input-format", "jsonl", "--map", "lines", "--reduce", "count",
                folder=folder)  # fmt: skip
    [warning] = [line for line in done.stderr.splitlines() if "is skipped" in line]
    assert warning.startswith("map-reduce: ")
    assert "sys.exit" not in done.stderr


def test_run_loads_functions_from_file_or_module(folder):
    for where in ("jobs.py", "jobs"):
        done = call("run", "text.txt", "--map", f"{where}:words", "--reduce", f"{where}:total",
                    "--combine", f"{where}:total", folder=folder)  # fmt: skip
        assert done.returncode == 0, done.stderr
        assert sorted(done.stdout.splitlines()) == ["one\t1", "three\t3", "two\t2"]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_run_reads_standard_input(folder, pack):
    text = "\ufeffOne two, two.\nThree three THREE\n".encode()
    arguments = ["run", "-", "text.txt", "--map", "jobs.py:words", "--reduce", "count", "--sort"]
    done = subprocess.run([*COMMAND, *arguments], input=pack(text), cwd=folder, capture_output=True,
                          timeout=60, check=False)  # fmt: skip
    assert (done.returncode, done.stdout) == (0, b"one\t2\nthree\t6\ntwo\t4\n"), done.stderr


def test_run_skips_bad_records_and_prints_the_counters(folder):
    (folder / "numbers.txt").write_text("1\n2\nthree\n4\n")
    (folder / "sums.py").write_text(
        "from map_reduce import counter\n"
        "def number(at, line):\n"
        "    counter('lines').add()\n"
        "    return [('sum', int(line))]\n"
        "def total(key, values):\n"
        "    return sum(values)\n"
    )
    arguments = ["run", "numbers.txt", "--map", "sums.py:number", "--reduce", "sums.py:total"]
    done = call(*arguments, "--on-bad-record", "skip:1", "--task-timeout", "30", "--no-backups",
                folder=folder)  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "sum\t7\n"), done.stderr
    assert "map-reduce: lines: 3\n" in done.stderr
    assert "map-reduce: 1 bad record was skipped" in done.stderr
    assert "numbers.txt: 'three': ValueError: invalid literal" in done.stderr
    done = call(*arguments, folder=folder)
    assert done.returncode == 1
    assert "line 3 of" in done.stderr
    again, left_out = done.stderr.splitlines()[-2:]
    assert left_out.endswith(": --on-bad-record skip:10")
    again = call("replay", *again.split("map-reduce replay ")[1].split()[:1], folder=folder)
    assert "ValueError: invalid literal for int() with base 10: 'three'" in again.stderr
    done = call(*arguments, "--on-bad-record", "maybe", folder=folder)
    assert done.returncode == 2
    assert "must be 'fail', 'skip:10' (up to ten), 'skip:1%'" in done.stderr


def test_run_saves_output_only_to_empty_folder(folder):
    arguments = ["run", "text.txt", "--map", "jobs.py:words", "--reduce", "jobs.py:total",
                 "--output", "out/counts", "--format", "csv"]  # fmt: skip
    done = call(*arguments, folder=folder)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    [path] = (folder / "out" / "counts").iterdir()
    assert path.name == "part-00000.csv"
    assert sorted(path.read_text().splitlines()) == ["one,1", "three,3", "two,2"]
    done = call(*arguments, folder=folder)
    assert done.returncode == 1
    assert "not empty" in done.stderr
    # The command failed before starting a node.
    assert "running locally" not in done.stderr


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["run", "absent.txt", "--map", "words", "--reduce", "sum"], "absent.txt"),
        (["run", "text.txt", "--map", "words", "--reduce", "jobs.py:total"], "FILE.py:NAME"),
        (["cluster", "--nodes", "0"], "at least 1"),
        (["node", "--host", "0.0.0.0"], "certificates"),
        (["node", "--slots", "0"], "MR_SLOTS"),
    ],
)
def test_user_errors_are_reported_in_one_line(folder, arguments, says):
    done = call(*arguments, folder=folder)
    assert done.returncode in (1, 2)
    lines = done.stderr.strip().splitlines()
    assert says in lines[-1]
    assert lines[-1].startswith("map-reduce: ")
    assert "Traceback" not in done.stderr
    assert len(lines) == (2 if "running locally" in lines[0] else 1)


def test_detached_cluster_starts_runs_job_and_stops(folder, capsys):
    def printed(*arguments):
        assert main(arguments) == 0
        return capsys.readouterr().out

    started = call("cluster", "--nodes", "2", "--detach")
    assert started.returncode == 0, started.stderr
    try:
        # Starting a second cluster must not replace the running one.
        for arguments in (["--detach"], []):
            second = call("cluster", "--nodes", "1", *arguments)
            assert second.returncode == 2
            assert "is already running" in second.stderr
        status = json.loads(printed("status", "--json"))
        assert len(status["nodes"]) == 2
        assert {"address", "pid", "id"} <= set(status["nodes"][0])
        assert status["jobs"] == []
        assert "2 nodes" in printed("status")
        ring = printed("ring", "--wait", "60")
        assert "no problems" in ring
        assert all(node["address"] in ring for node in status["nodes"])
        run = ("run", "text.txt", "--map", "jobs.py:words", "--reduce", "jobs.py:total")
        done = call(*run, folder=folder)
        assert sorted(done.stdout.splitlines()) == ["one\t1", "three\t3", "two\t2"]
        assert "using the cluster" in done.stderr
    finally:
        stopped = call("stop")
    assert stopped.stdout == "stopped 2 nodes\n"
    assert not any(psutil.pid_exists(node["pid"]) for node in status["nodes"])
    assert main(["status"]) == 1


def test_stale_cluster_file_does_not_prevent_run(folder):
    path = os.environ["MAP_REDUCE_CLUSTER_FILE"]
    content = {"cluster_id": "gone", "addresses": ["127.0.0.1:9"], "pid": 1}
    with open(os.open(path, os.O_CREAT | os.O_WRONLY, 0o600), "w") as file:
        json.dump(content, file)
    try:
        done = call("run", "text.txt", "--map", "jobs.py:words", "--reduce", "jobs.py:total",
                    folder=folder)  # fmt: skip
        assert done.returncode == 0
        assert "an unreachable cluster" in done.stderr
    finally:
        os.unlink(path)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_foreground_cluster_stops_all_nodes_on_signal(number):
    with subprocess.Popen(
        [*COMMAND, "cluster", "--nodes", "2"], stdout=subprocess.PIPE, text=True
    ) as cluster:
        assert cluster.stdout is not None
        for line in cluster.stdout:
            if "a ring of 2 is up" in line:
                break
        family = psutil.Process(cluster.pid).children(recursive=True)
        assert len(family) >= 2
        cluster.send_signal(number)
        cluster.wait(60)
        _, alive = psutil.wait_procs(family, timeout=60)
        assert not alive
        assert cluster.returncode == 0


@pytest.mark.slow
def test_nodes_exit_when_foreground_cluster_is_killed():
    with subprocess.Popen(
        [*COMMAND, "cluster", "--nodes", "2"], stdout=subprocess.PIPE, text=True
    ) as cluster:
        assert cluster.stdout is not None
        for line in cluster.stdout:
            if "a ring of 2 is up" in line:
                break
        family = psutil.Process(cluster.pid).children(recursive=True)
        cluster.kill()
        _, alive = psutil.wait_procs(family, timeout=60)
        assert not alive
    # The killed process could not remove its cluster file.
    os.unlink(os.environ["MAP_REDUCE_CLUSTER_FILE"])


INTERRUPTED = """
import signal
from map_reduce import ServerInterface

def slow(number, item):
    print("mapping", flush=True)
    signal.pause()

server = ServerInterface(slots=2, quiet=True)
job = server.startup(list(range(64)), slow, len)
server.await_results()
"""


def test_ctrl_c_terminates_script_and_all_workers(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(INTERRUPTED)
    with subprocess.Popen(
        [sys.executable, script], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == "mapping\n"
        family = psutil.Process(process.pid).children(recursive=True)
        assert family
        timer = threading.Timer(60, process.kill)
        timer.start()
        process.send_signal(signal.SIGINT)
        text = process.stderr.read()
        process.wait()
        timer.cancel()
        assert process.returncode in (1, -signal.SIGINT)
        assert text.rstrip().endswith("KeyboardInterrupt")
        _, alive = psutil.wait_procs(family, timeout=60)
        assert not alive


def test_unwritable_cluster_file_is_reported_without_traceback(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("MAP_REDUCE_CLUSTER_FILE", str(tmp_path / "file" / "cluster.json"))
    done = call("cluster", "--nodes", "1", "--detach")
    assert done.returncode == 2
    assert "MAP_REDUCE_CLUSTER_FILE" in done.stderr
    assert "Traceback" not in done.stderr


def test_unwritable_stdout_is_reported_without_traceback(folder):
    command = [*COMMAND, "run", "text.txt", "--map", "jobs.py:words", "--reduce", "jobs.py:total"]
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            command, stdout=full, stderr=subprocess.PIPE, text=True, cwd=folder, check=False
        )
    assert done.returncode == 1
    assert "No space left" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
