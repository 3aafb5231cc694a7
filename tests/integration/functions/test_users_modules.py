"""On a node, ``map`` sees modules as they were in the script when the job was submitted."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest
from users_projects import END, PROJECTS

pytestmark = pytest.mark.long


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


@pytest.mark.parametrize("name", PROJECTS)
def test_job_result_matches_plain_loop_for_each_project(name, tmp_path, local_cluster):
    if "SQLAlchemy" in name:
        pytest.importorskip("sqlalchemy")
    if name == "lazy imports" and sys.version_info < (3, 15):
        pytest.skip("Python has no lazy imports")
    files = PROJECTS[name]
    write(tmp_path, files | {"job.py": files["job.py"] + END})
    done = run(tmp_path, "job.py", str(local_cluster.nodes[0].address))
    assert done.returncode == 0, done.stderr
    embedded, on_a_ring, plain = json.loads(done.stdout.splitlines()[-1])
    assert embedded == plain
    assert on_a_ring == plain


TYPED = """
import json, textwrap
from map_reduce import ServerInterface
json.mine = 5
textwrap.dedent = lambda text: "patched"
def map(i, x): return [(json.mine, textwrap.dedent(" a"))]

print(ServerInterface(quiet=True).startup([0], map, lambda key, values: values).result())
exit()
"""


def test_changes_made_in_interactive_console_are_sent_to_workers(tmp_path):
    here, console = pty.openpty()
    with open(here, "wb", buffering=0) as keyboard:
        with subprocess.Popen(
            [sys.executable, "-q"],
            stdin=console,
            stdout=console,
            stderr=console,
            env={**os.environ, "HOME": str(tmp_path), "TERM": "dumb", "PYTHON_HISTORY": "typed"},
            cwd=tmp_path,
            start_new_session=True,
        ) as python:
            os.close(console)
            keyboard.write(TYPED.encode())
            shown = b""
            # Reading raises OSError once the console has exited.
            with contextlib.suppress(OSError):
                while data := os.read(here, 1 << 16):
                    shown += data
        assert python.returncode == 0
    assert b"{5: ['patched']}" in shown, shown.decode()


ENVIRONMENT = """
import json, logging, os, sys
from map_reduce import ServerInterface

logging.basicConfig(filename="mine.log", filemode="w", format="%(levelname)s %(message)s")
log = logging.getLogger("mine")
log.setLevel("INFO")
log.info("begins")

def look(i, name):
    log.info("looks for %s", name)
    return [(name, os.environ[name])]

def first(key, values):
    return values[0]

found = []
with ServerInterface(*sys.argv[1:], quiet=True) as server:
    os.environ["MODE"] = "fast"
    one = server.startup(["MODE"], look, first)
    os.environ["MODE"] = "slow"
    two = server.startup(["MODE"], look, first)
    found += [one.result(60), two.result(60)]
    for name in ("HF_TOKEN", "DATABASE_URL", "MISSING"):
        try:
            found.append(server.startup([name], look, first).result(60))
        except KeyError as error:
            found.append(str(error))
print(json.dumps(found))
"""


def in_environment(folder: Path, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> list[object]:
    write(folder, {"job.py": ENVIRONMENT})
    monkeypatch.setenv("HF_TOKEN", "hf_1")
    monkeypatch.setenv("DATABASE_URL", "postgres://")
    done = run(folder, "job.py", *arguments)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)  # type: ignore[no-any-return]


def test_embedded_workers_get_full_environment_as_of_submission(tmp_path, monkeypatch):
    *found, missing = in_environment(tmp_path, monkeypatch)
    assert found == [
        {"MODE": "fast"},
        {"MODE": "slow"},
        {"HF_TOKEN": "hf_1"},
        {"DATABASE_URL": "postgres://"},
    ]
    assert "MR_WORKER_VARIABLES" not in missing
    begins, *lines = (tmp_path / "mine.log").read_text().splitlines()
    assert begins == "INFO begins"
    assert {"INFO looks for MODE", "INFO looks for HF_TOKEN"} <= {*lines}


def test_cluster_workers_get_variables_set_by_script_but_no_secrets(
    tmp_path, monkeypatch, local_cluster
):
    address = str(local_cluster.nodes[0].address)
    *found, token, _, _ = in_environment(tmp_path, monkeypatch, address)
    assert found == [{"MODE": "fast"}, {"MODE": "slow"}]
    assert "have no environment variable HF_TOKEN" in token
    assert "MR_WORKER_VARIABLES" in token


WITHOUT_FILES = """
import multiprocessing, os, sys
from map_reduce import ServerInterface
from shapes import area

FACTOR = 3

def scaled(x):
    return FACTOR * area(x)

def in_new_processes(i, how):
    with multiprocessing.get_context(how).Pool(2) as pool:
        return [(how, pool.map(scaled, [1, 2]) + pool.map(area, [3]))]

def first(key, values):
    return values[0]

with ServerInterface(*sys.argv[1:], quiet=True) as server:
    os.remove("job.py")
    os.rename("shapes.py", "elsewhere")
    found = server.startup(["spawn", "forkserver"], in_new_processes, first).result(60)
    assert found == {"spawn": [3, 12, 9], "forkserver": [3, 12, 9]}, found
"""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["embedded", "ring"])
def test_subprocesses_spawned_by_map_do_not_need_scripts_files(where, tmp_path, local_cluster):
    write(tmp_path, {"job.py": WITHOUT_FILES, "shapes.py": "def area(x):\n    return x * x\n"})
    arguments = [] if where == "embedded" else [str(local_cluster.nodes[0].address)]
    done = run(tmp_path, "job.py", *arguments)
    assert done.returncode == 0, done.stderr


GENERATORS = """
import random
import numpy
from map_reduce import ServerInterface
from dice import dice

alone, older, new = random.Random(1), numpy.random.RandomState(1), numpy.random.default_rng(1)
each = [random.Random(7)]

def draw(i, x):
    return [(0, [dice.random(), alone.random(), older.random_sample(), new.random()]),
            (1, [each[i].random()])]

with ServerInterface(quiet=True, slots=1) as server:
    one, two = (server.startup([0], draw, lambda key, drawn: drawn[0]).result(60) for _ in "ab")
assert not set(one[0]) & set(two[0]), (one, two)
assert one[1] == two[1] == [random.Random(7).random()], "one for each item keeps its seed"
"""


def test_workers_generate_different_random_numbers(tmp_path):
    write(tmp_path, {"job.py": GENERATORS, "dice.py": "import random\ndice = random.Random(1)\n"})
    done = run(tmp_path, "job.py")
    assert done.returncode == 0, done.stderr
