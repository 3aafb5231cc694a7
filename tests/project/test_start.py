"""Checks which modules a small job imports, because each import adds to its startup time.

``workers/test_process_pool.py`` has the equivalent test for worker processes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import map_reduce
from map_reduce.system.processes import HAS_FORK_SERVER
from map_reduce.util.native import compiled

pytestmark = pytest.mark.long

SCRIPT = """
import sys

from map_reduce import {name}

def list_modules(*arguments):
    import sys
    return [*sys.modules]

with {name}({arguments}) as runner:
    in_worker = {action}
print(*{shown})
"""

SERVER = "ServerInterface", "quiet=True, slots=1"
ENTRY_POINTS = {
    "server.map": (*SERVER, "[*runner.map(list_modules, [0])][0]"),
    "Pool": ("Pool", "1", "runner.map(list_modules, [0])[0]"),
    "startup": (
        *SERVER,
        "runner.startup([0], lambda *_: [(n, 1) for n in list_modules()], lambda *_: 1).result(60)",
    ),
    "pipeline": (*SERVER, "runner.read([0]).map(list_modules).collect()[0]"),
}

LINES_MAX = {
    "server.map": (48_500, 41_000),
    "Pool": (50_500, 46_500),
    "startup": (67_500, 39_500),
    "pipeline": (78_500, 61_000),
}
"""The maximum number of this library's lines in the script, and in the first worker.

That worker's lines include those of the fork server. Before raising a limit, use
``python -X importtime`` to find a module that only some jobs need, and import it lazily.
"""

WORKER_CODE = {
    f"map_reduce.execution.{name}"
    for name in ("attempt", "failures", "pipeline.program", "shuffle", "user_code.functions")
}

OF_NO_USE = {
    *("asyncio", "concurrent", "multiprocessing", "http", "email", "ssl", "urllib.request"),
    *("hashlib", "_hashlib", "secrets", "hmac", "json", "statistics", "fractions", "sysconfig"),
    *("Pyro4", "serpent", "tqdm", "psutil", "cryptography", "cloudpickle", "chardet"),
    "mmap",
}

if hasattr(os, "memfd_create"):  # conda's Python makes a temporary file instead
    OF_NO_USE |= {"tempfile", "shutil"}


WITH_FILES = """
import os, re, sys
from pathlib import Path

from map_reduce import ServerInterface

folder, search = Path(os.environ["FOLDER"]), re.compile("b").search
(folder / "text").write_text("a\\nb\\n")

def matching(number, line):
    import sys
    return [(name, 1) for name in sys.modules if search(line)]

with ServerInterface(quiet=True, slots=1) as server:
    job = server.startup(folder / "text", matching, lambda name, ones: name, save_as="lines")
    [saved] = job.save(folder / "out", timeout_s=60)
print(saved.read_text(), *sys.modules)
"""

BEFORE_WORKERS = """
import sys

from map_reduce import ServerInterface
print(*sys.modules)
"""

IN_A_WORKER = """
import sys

from map_reduce import ServerInterface

def loaded(number, item):
    import sys
    return [(name, 1) for name in sys.modules]

with ServerInterface(quiet=True, slots=1) as server:
    print(*server.startup([0], loaded, lambda name, ones: 1).result(60))
"""

OF_FEW_JOBS = {"cloudpickle", "logging", "map_reduce.pickling.pickler"}
OF_FEW_JOBS |= {"map_reduce.readers.split_reader"}

TOO_EARLY = {"logging", "pathlib", "tempfile", "msgspec"}


def loaded_by(script: str) -> set[str]:
    """Return the module names that the script prints. Uses ``-S``, so .pth files import nothing."""
    path = [entry for entry in sys.path if entry]  # This includes map_reduce's location.
    boot = f"import sys; sys.path[:] = {path!r}\n{script}"
    command = [sys.executable, "-S", "-c", boot]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def run_entry_point(entry_point: str, shown: str) -> set[str]:
    name, arguments, action = ENTRY_POINTS[entry_point]
    return loaded_by(SCRIPT.format(name=name, arguments=arguments, action=action, shown=shown))


def count_our_lines(modules: set[str]) -> int:
    root = Path(map_reduce.__file__).parent.parent
    stems = [root / name.replace(".", "/") for name in modules if name.startswith("map_reduce")]
    files = [stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py") for stem in stems]
    # The C extension has no source file here.
    return sum(file.read_bytes().count(b"\n") for file in files if file.exists())


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_script_imports_only_needed_code(entry_point: str) -> None:
    loaded = run_entry_point(entry_point, "sys.modules")
    assert "map_reduce.server.script_node" in loaded
    assert sorted(loaded & WORKER_CODE) == []
    if entry_point == "startup":
        assert sorted(loaded & OF_NO_USE) == []
    assert count_our_lines(loaded) <= LINES_MAX[entry_point][0]


@pytest.mark.skipif(compiled is None, reason="without the compiled part, all outputs are pickled")
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_fork_server_and_first_worker_import_only_needed_code(entry_point: str) -> None:
    loaded = run_entry_point(entry_point, "in_worker")
    assert "map_reduce.execution.attempt" in loaded
    if entry_point == "startup":
        assert sorted(loaded & OF_FEW_JOBS) == []
    assert count_our_lines(loaded) <= LINES_MAX[entry_point][1]


@pytest.mark.skipif(compiled is None, reason="without the compiled part, all outputs are pickled")
def test_local_file_and_glob_input_imports_no_slow_modules(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("FOLDER", str(tmp_path))
    loaded = loaded_by(WITH_FILES)  # This includes the worker's imports.
    assert {"map_reduce.client.results.save", "map_reduce.execution.attempt"} <= loaded
    slow = {"asyncio", "concurrent", "cloudpickle", "hashlib", "isal"}
    assert sorted(loaded & slow) == []


def test_workers_start_before_deferrable_imports() -> None:
    loaded = loaded_by(BEFORE_WORKERS)
    assert "map_reduce.workers.interpreter" in loaded
    assert sorted(loaded & TOO_EARLY) == []


@pytest.mark.skipif(not HAS_FORK_SERVER, reason="each worker imports everything by itself")
def test_later_workers_start_with_file_readers_preloaded() -> None:
    next_job = "    print(*server.startup([1], loaded, lambda name, ones: 2).result(60))\n"
    assert "map_reduce.readers.split_reader" in loaded_by(IN_A_WORKER + 4 * next_job)
