"""Checks which modules a small job imports, because each import adds to its startup time.

``workers/test_process_pool.py`` has the equivalent test for worker processes.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from map_reduce.system.processes import HAS_FORK_SERVER
from map_reduce.util.native import compiled

pytestmark = pytest.mark.long

SCRIPT = """
import sys

before = set(sys.modules)
from map_reduce import ServerInterface

with ServerInterface(quiet=True, slots=1) as server:
    job = server.startup(["a b", "b"], lambda n, text: [(word, 1) for word in text.split()],
                         lambda word, counts: sum(counts))
    assert job.result(60) == {"a": 1, "b": 2}
print(*sorted(set(sys.modules) - before))
"""

OF_NO_USE = {
    *("asyncio", "concurrent", "multiprocessing", "http", "email", "ssl", "urllib.request"),
    *("hashlib", "_hashlib", "secrets", "hmac", "json", "statistics", "fractions", "sysconfig"),
    *("Pyro4", "serpent", "tqdm", "psutil", "cryptography", "cloudpickle", "chardet"),
    "mmap",
}

SCRIPT_MODULES_MAX = 326
WORKER_MODULES_MAX = 213
"""The maximum number of this library's modules to import. Each takes about 0.7 ms.

Before raising a limit, use ``python -X importtime`` to find a module that only some jobs need, and
import it lazily.
"""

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


def of_this_library(modules: set[str]) -> list[str]:
    return sorted(name for name in modules if name.partition(".")[0] == "map_reduce")


def test_small_job_imports_no_unneeded_modules() -> None:
    loaded = loaded_by(SCRIPT)
    assert "map_reduce.server.node" in loaded
    assert sorted(loaded & OF_NO_USE) == []
    assert len(of_this_library(loaded)) <= SCRIPT_MODULES_MAX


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


@pytest.mark.skipif(compiled is None, reason="without the compiled part, all outputs are pickled")
def test_first_worker_imports_only_modules_needed_by_job() -> None:
    loaded = loaded_by(IN_A_WORKER)
    assert "map_reduce.execution.attempt" in loaded
    assert sorted(loaded & OF_FEW_JOBS) == []
    assert len(of_this_library(loaded)) <= WORKER_MODULES_MAX


@pytest.mark.skipif(not HAS_FORK_SERVER, reason="each worker imports everything by itself")
def test_later_workers_start_with_file_readers_preloaded() -> None:
    next_job = "    print(*server.startup([1], loaded, lambda name, ones: 2).result(60))\n"
    assert "map_reduce.readers.split_reader" in loaded_by(IN_A_WORKER + 2 * next_job)
