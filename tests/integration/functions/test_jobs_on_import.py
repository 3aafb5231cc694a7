"""Workers that import a user module which creates a server or starts a job at import time."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

# The import counter stops runaway recursion if the library fails to do so.
HEAD = """
import os, sys
from map_reduce import ServerInterface

with open("imports.txt", "a+") as notes:
    notes.write("x")
    notes.seek(0)
    if len(notes.read()) > 5:
        os._exit(9)

def square(n):
    return n * n

server = ServerInterface(slots=1)
"""


def run(
    folder: Path, module: str, script: str = "import job", **variables: str
) -> subprocess.CompletedProcess[str]:
    (folder / "job.py").write_text(HEAD + module)
    (folder / "other.py").write_text("def double(n):\n    return 2 * n\n")
    return subprocess.run(
        [sys.executable, "-c", script],
        cwd=folder,
        # A node inside a worker ends with that worker, and leaves its temporary folder behind.
        env={**os.environ, "TMPDIR": str(folder), **variables},
        input="3\n",
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def assert_refused(done: subprocess.CompletedProcess[str], folder: Path) -> None:
    assert done.returncode == 1, done.stderr
    assert "the module job starts a job when it is imported (line 15)" in done.stderr
    assert 'if __name__ == "__main__":' in done.stderr
    assert not (folder / "later").exists()
    assert len((folder / "imports.txt").read_text()) <= 5


LATER = "\nopen('later', 'w').close()"


@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        "list(server.map(square, [3]))",
        "server.read([3]).map(square).collect()",
        "server.startup([3], lambda at, n: [(at, square(n))], lambda at, all: all).result()",
        "server.executor().submit(square, 3).result()",
    ],
    ids=["loop", "pipeline", "startup", "executor"],
)
def test_job_started_recursively_on_import_fails(job, tmp_path):
    assert_refused(run(tmp_path, job + LATER), tmp_path)


def test_recursive_job_fails_on_cluster_set_in_environment(tmp_path, local_cluster):
    address = str(local_cluster.nodes[0].address)
    script = f"import os; os.environ['MAP_REDUCE_ADDRESS'] = {address!r}; import job"
    # Nodes withhold this variable from their workers, which need it to reach the test's cluster.
    token = f"os.environ['MAP_REDUCE_TOKEN_FILE'] = {os.environ['MAP_REDUCE_TOKEN_FILE']!r}"
    module = f"{token}; list(server.map(square, [3]))"
    assert_refused(run(tmp_path, module + LATER, script), tmp_path)


def test_module_can_limit_its_own_job_nesting(tmp_path):
    module = """
depth = int(os.environ.get("DEPTH", 0))
if depth < 3:
    os.environ["DEPTH"] = str(depth + 1)
    wide = ServerInterface(slots=2)
    squares = list(wide.map(square, [3]))
    with open("nodes.txt", "a") as nodes:
        print(depth, squares, "with 1 worker" in wide.where, file=nodes)
"""
    done = run(tmp_path, module)
    assert done.returncode == 0, done.stderr
    lines = (tmp_path / "nodes.txt").read_text().splitlines()
    assert lines == ["2 [9] True", "1 [9] True", "0 [9] False"]


def test_job_started_on_import_can_use_function_from_another_module(tmp_path):
    module = """
import other
TABLE = list(server.map(other.double, range(3)))
def look_up(n):
    return TABLE[n]
"""
    done = run(tmp_path, module, "import job; print(list(job.server.map(job.look_up, [2])))")
    assert done.stdout == "[4]\n", done.stderr


def test_job_started_on_import_does_not_recurse_if_its_input_is_empty(tmp_path):
    done = run(tmp_path, "print(*server.map(square, map(int, sys.stdin)), end='')")
    assert done.stdout == "9", done.stderr


def test_module_level_server_starts_lazily_in_worker(tmp_path):
    module = """
with ServerInterface() as closed:
    pass

def nested(n):
    from map_reduce.errors import ClusterError
    try:
        list(closed.map(abs, [n]))
    except ClusterError as error:
        was_idle = "map_reduce.server.script_node" not in sys.modules
        return str(error), was_idle, server.is_embedded, list(server.map(square, [n]))
"""
    done = run(tmp_path, module, "import job; print(*job.server.map(job.nested, [3]))")
    expected = "this ServerInterface was closed; create a new one", True, True, [9]
    assert done.stdout == f"{expected}\n", done.stderr
    # The script's two servers each print this notice once.
    assert done.stderr.count("running locally") == 2


def test_a_module_can_fall_back_when_its_cluster_is_unreachable(tmp_path):
    module = """
from map_reduce.errors import NoNodeError
os.environ["MAP_REDUCE_ADDRESS"] = os.environ["CLOSED_PORT"]
try:
    server = ServerInterface()
except NoNodeError:
    server = ServerInterface("embedded", slots=1)

def nested(n):
    return list(server.map(abs, [n]))
"""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        script = "import job; print(*job.server.map(job.nested, [-3]))"
        done = run(tmp_path, module, script, CLOSED_PORT=address)
    assert done.stdout == "[3]\n", done.stderr
