"""Compatibility between nodes of earlier releases, this version and a simulated future version."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import takewhile
from pathlib import Path

import pytest
from releases import ROOT, Versions, check_out, for_releases_since
from waiting import eventually, take_time

from map_reduce._version import VERSION
from map_reduce.cli.entry_point import main
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import NoNodeError
from map_reduce.server.discovery import ClusterFile, write_cluster_file
from map_reduce.util.user_folders import cluster_file_path

pytestmark = pytest.mark.long

SUBMIT = """
import sys
from map_reduce.client.server_interface import ServerInterface

server = ServerInterface(sys.argv[1], quiet=True)
job = server.startup(
    ["b a", "b"], lambda n, line: [(word, 1) for word in line.split()], lambda word, ones: sum(ones)
)
job.wait()
print(job.id)
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of release 0.1.0."""
    return check_out("0.1.0", tmp_path_factory.getbasetemp())


def python(code: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, *arguments],
        cwd=code,
        env={**os.environ, "PYTHONPATH": str(code)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def output(code: Path, *arguments: str) -> tuple[str, int]:
    """Run Python with the given checkout, and return its output and exit status."""
    process = python(code, *arguments)
    return process.communicate(timeout=100)[0], process.returncode


@contextmanager
def node(code: Path, *options: str) -> Iterator[str]:
    """Run a node for the duration of the block, and yield its address."""
    process = python(code, "-m", "map_reduce", "node", "--port", "0", *options)
    assert process.stdout is not None
    try:
        printed = process.stdout.readline().split()
        assert printed[2:4] == ["is", "up"], printed
        yield printed[1]
    finally:
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=60)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_protocol_mismatch_is_rejected_with_version_in_message(released: Path) -> None:
    for there, here, theirs in ((released, ROOT, "3"), (ROOT, released, PROTOCOL_NUMBER)):
        with node(there) as address:
            for command in (("node", "--join", address), ("status", "--address", address)):
                printed, status = output(here, "-m", "map_reduce", *command)
                assert status == 1
                assert f"speaks map-reduce/{theirs}" in printed
                assert "version" in printed


@contextmanager
def local_cluster(code: Path) -> Iterator[subprocess.Popen[str]]:
    """Run ``map-reduce cluster`` with one node for the duration of the block."""
    with python(code, "-m", "map_reduce", "cluster", "--nodes", "1", "--slots", "1") as process:
        assert process.stdout is not None
        try:
            assert any("ring of 1 is up" in line for line in process.stdout)
            yield process
        finally:
            process.terminate()


def test_error_for_local_0_3_0_cluster_suggests_restart_commands(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    told = (
        f"older version, map-reduce 0.2.0 or 0.3.0, .* this is map-reduce {VERSION}.* "
        "run `map-reduce stop`, and then `map-reduce cluster`"
    )
    with local_cluster(check_out("0.3.0", tmp_path.parent)) as process:
        for command, status in (("status", 1), ("doctor", 1), ("cluster --detach", 2)):
            assert main(command.split()) == status
            assert re.search(told, "".join(capsys.readouterr()))
        with pytest.warns(RuntimeWarning, match=told), ServerInterface(quiet=True) as server:
            assert server.is_embedded
        assert main(["stop"]) == 0
        assert capsys.readouterr().out == "stopped 1 node\n"
        assert process.wait(60) == 0
    assert not cluster_file_path().exists()


def test_hint_for_old_nodes_depends_on_how_nodes_were_started(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = cluster_file_path()
    bystander = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with (
        node(check_out("0.3.0", tmp_path.parent)) as address,
        subprocess.Popen(bystander, stdin=subprocess.PIPE) as other,
    ):
        try:
            for known, advice in (
                (ClusterFile("0", (address,), 0, source="up"), "down`, and then `map-reduce up"),
                (ClusterFile("0", (address,), 0), "Then stop all nodes, install"),
                (ClusterFile("0", ("127.0.0.1:1",), other.pid), "Then stop all nodes, install"),
            ):
                write_cluster_file(known, path)
                with pytest.raises(NoNodeError, match=advice):
                    ServerInterface(address)
                assert main(["stop", "--address", address]) == 1
                assert advice in capsys.readouterr().err
            write_cluster_file(ClusterFile("0", (address,), other.pid), path)
            assert main(["stop"]) == 1
            assert f"process {other.pid} is no longer" in capsys.readouterr().err
            assert other.poll() is None
        finally:
            path.unlink()


def test_node_with_found_warns_if_its_seed_uses_another_protocol(tmp_path: Path) -> None:
    with node(check_out("0.3.0", tmp_path.parent)) as address:
        arguments = ("node", "--port", "0", "--found", "--join", address)
        with python(ROOT, "-m", "map_reduce", *arguments) as process:
            assert process.stdout is not None
            try:
                log = "".join(takewhile(lambda line: " is up " not in line, process.stdout))
                assert process.poll() is None, log
            finally:
                process.terminate()
    assert f"starts a separate ring: cannot join {address}: the node runs an older version" in log


def test_client_older_than_nodes_gets_upgrade_hint(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "map_reduce", tmp_path / "map_reduce")
    for name, old, new in (
        ("_version.py", f'"{VERSION}"', f'"{LATER}"'),
        ("dht/transport/protocol_version.py", f"NUMBER = {PROTOCOL_NUMBER}", "NUMBER = 99"),
    ):
        path = tmp_path / "map_reduce" / name
        path.write_text(path.read_text().replace(old, new))
    told = f"newer version, map-reduce {LATER}, .* this is map-reduce {VERSION}.* upgrade this mach"
    with node(tmp_path) as address, pytest.raises(NoNodeError, match=told):
        ServerInterface(address)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_data_folder_of_0_1_0_is_still_readable(released: Path, tmp_path: Path) -> None:
    data = ("--data-folder", str(tmp_path / "data"))
    with node(released, *data) as address:
        printed, status = output(released, "-c", SUBMIT, address)
        assert status == 0, printed
    with node(ROOT, *data) as address:
        fetch = ("fetch", printed.strip(), "--json", "--address", address)
        results, status = output(ROOT, "-m", "map_reduce", *fetch)
    assert (sorted(results.splitlines()), status) == (['["a", 1]', '["b", 2]'], 0)


PAID_STEP = """
import json, os, sys, time
from map_reduce import Options, ServerInterface

HOME = os.getcwd()
server = ServerInterface(sys.argv[1], quiet=True)

def ask(number):
    while number == 15 and os.path.exists(f"{HOME}/blocked"):
        time.sleep(0.02)
    with open(f"{HOME}/calls.log", "a") as log:
        print(number, file=log)
    return number * number

def squares(count):
    return server.read(range(count), options=Options(cache=True)).map(ask, concurrency=3)
"""

BEFORE_UPGRADE = f"""{PAID_STEP}
finished = squares(10).start()
finished.wait()
dataset = server.dataset(["tea", "milk"], name="drinks")
unfinished = squares(20).start()
while len(set(open("calls.log"))) < 19:
    time.sleep(0.02)
print(finished.id, dataset.id, unfinished.id, flush=True)
os._exit(0)  # without releasing the jobs
"""

AFTER_UPGRADE = f"""{PAID_STEP}
from map_reduce.client.dashboard.sources import ClusterSource
from map_reduce.errors import JobError

unpickled = set()
sys.addaudithook(lambda event, args: event == "pickle.find_class" and unpickled.add(args[0]))
finished, dataset, unfinished = map(server.attach, sys.argv[2:])
seen = dict()
try:
    unfinished.wait(60)
except JobError as error:
    seen["error"] = f"{{type(error).__name__}}: {{error}}"
dashboard = ClusterSource(server._session, "")
seen["pages"] = [repr(dashboard.get_data("job/" + job.id)) for job in (finished, unfinished)]
seen["explained"] = str(finished.explain())
seen["finished"] = finished.result(60)
seen["history"] = {{job.id: job.phase for job in server.history()}}
seen["unpickled"] = sorted(name for name in unpickled if name.startswith("map_reduce"))
seen["dataset"] = server.read(dataset).collect()
seen["again"] = squares(20).collect()
print(json.dumps(seen))
"""


@contextmanager
def ring_of_three(versions: Versions, release: str | None) -> Iterator[str]:
    """Run three nodes, and yield an address. All versions use the same data folders."""
    addresses: list[str] = []
    with ExitStack() as stack:
        processes = []
        try:
            for number in range(3):
                data = versions.folder / f"data{number}"
                flags = ["--port=0", "--slots=1", f"--data-folder={data}"]
                flags += [f"--join={address}" for address in addresses[:1]]
                command = "-m", "map_reduce", "node", *flags
                process = versions.start(release, *command, errors=sys.__stderr__.fileno())
                processes.append(stack.enter_context(process))
                addresses.append(process.stdout.readline().split()[1])
            wait = "ring", "--nodes=3", "--wait=60", f"--address={addresses[0]}"
            versions.run(release, "-m", "map_reduce", *wait)
            yield addresses[0]
        finally:
            # All nodes stop together, as in `map-reduce down`.
            for process in processes:
                process.terminate()


@pytest.mark.timeout(300)
@for_releases_since("0.4.0")  # A dataset of 0.3.0 does not list its blocks.
def test_upgrade_keeps_stored_data_and_fails_unfinished_job(tmp_path: Path, release: str) -> None:
    versions = Versions(tmp_path)
    calls = versions.home / "calls.log"
    (versions.home / "blocked").touch()
    with ring_of_three(versions, release) as address:
        ids = versions.script(release, BEFORE_UPGRADE, address).split()
    # Two calls can have been logged without having returned, apart from the blocked one.
    interrupted = {"15", *calls.read_text().split()[-2:]}
    calls.write_text("")
    # If a file that the step names still existed, its old results would need the user's consent.
    (versions.home / "blocked").unlink()
    with ring_of_three(versions, None) as address:
        seen = json.loads(versions.script(None, AFTER_UPGRADE, address, *ids))
        shown = [
            versions.run(None, "-m", "map_reduce", "show", job, "--address", address)
            for job in (ids[0], ids[2])
        ]
    assert seen["finished"] == [number**2 for number in range(10)]
    assert "map(ask)" in seen["explained"]
    assert "map(ask)" in shown[0]
    assert seen["dataset"] == ["tea", "milk"]
    assert seen["unpickled"] == [], "the classes of plans must be free to move"
    assert [seen["history"][job] for job in (ids[0], ids[2])] == ["done", "failed"]
    assert "map(ask)" in seen["pages"][0]
    assert "Submit it again" in seen["pages"][1]
    assert re.match(r"JobError: .*another version of map-reduce.* Submit it again", seen["error"])
    assert "Submit it again" in shown[1]
    assert seen["again"] == [number**2 for number in range(20)]
    assert {"15"} <= set(calls.read_text().split()) <= interrupted


LATER = "9.9.9"
NODES, OLD_NODES = 3, 2


KINDS = {"ClientRequest", "NodeRequest", "Response"}


@pytest.fixture(scope="module")
def later(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A simulated future version: a copy of the package with an extra field in each message."""
    folder = tmp_path_factory.mktemp("later")
    shutil.copytree(ROOT / "map_reduce", folder / "map_reduce")
    version = folder / "map_reduce/_version.py"
    version.write_text(f"{version.read_text()}\nVERSION = {LATER!r}\n")
    changed = 0
    for path in (folder / "map_reduce/messages").glob("*.py"):
        lines = path.read_text().splitlines()
        for node in reversed(ast.parse("\n".join(lines)).body):
            if isinstance(node, ast.ClassDef) and {*map(ast.unparse, node.bases)} & KINDS:
                lines.insert(node.end_lineno or 0, f"    added_later: str = {LATER!r}")
                changed += 1
        path.write_text("\n".join([*lines, ""]))
    assert changed > 50
    return folder


def slow_until(gate: Path) -> Callable[[int, int], list[tuple[int, int]]]:
    """Return a map function that keeps all nodes busy, and cannot finish until ``gate`` exists."""

    def slow(number: int, item: int) -> list[tuple[int, int]]:
        if not gate.exists():
            take_time(0.05)
        if number == 299:
            eventually(gate.exists)
        return [(item % 3, item)]

    return slow


def total(key: int, values: list[int]) -> int:
    return sum(values)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_jobs_survive_rolling_upgrade(
    later: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MR_SLOTS", "1")

    def versions(address: str) -> list[str]:
        """Wait until the ring is complete, and return the nodes' versions."""
        assert main(["ring", "--nodes", str(NODES), "--wait", "100", "--address", address]) == 0
        capsys.readouterr()
        main(["status", "--json", "--address", address])
        return sorted(each["version"] for each in json.loads(capsys.readouterr().out)["nodes"])

    with ExitStack() as rest:
        nodes: list[tuple[ExitStack, str]] = []

        def start(code: Path, number: int) -> None:
            here = rest.enter_context(ExitStack())
            joins = [part for _, other in nodes for part in ("--join", other)]
            data = ("--data-folder", str(tmp_path / str(number)))
            nodes.append((here, here.enter_context(node(code, *data, *joins))))

        for number in range(NODES):
            start(later if number >= OLD_NODES else ROOT, number)
        (_, old), *_, (_, new) = nodes
        assert versions(new) == [VERSION, VERSION, LATER]
        jobs = []
        for code, address in ((ROOT, new), (later, old)):
            printed, status = output(code, "-c", SUBMIT, address)
            assert status == 0, printed
            jobs.append(printed.strip())
        with ServerInterface(new, quiet=True) as server:
            for number in range(OLD_NODES):
                gate = tmp_path / f"gate{number}"
                job = server.startup(range(300), slow_until(gate), total)
                before, _ = nodes.pop(0)
                before.close()
                start(later, number)
                assert versions(new).count(VERSION) == OLD_NODES - number - 1
                gate.touch()
                assert job.result(100) == {key: sum(range(key, 300, 3)) for key in range(3)}
            for ended in jobs:
                assert server.attach(ended).result(100) == {"a": 1, "b": 2}
        assert versions(new) == [LATER] * NODES
