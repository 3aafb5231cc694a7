"""Creates instrumented copies of the package, for the comparison on the cost matrix.

The probes are appended to the copy's modules, so they apply to scripts, nodes and workers alike.

- They disable the decisions that depend on time. A stall on a busy machine looks like a slow
  record, so every release then divides the task, which changes float sums and saved files.
- They shuffle joins while the file ``shuffle`` exists, so that small inputs suffice.
- They preload the matrix's imports, which would otherwise take most of each worker's time.
- They create a file in ``paths`` for each code path that has run.

Both names are relative to the folder in the environment variable ``PROBE_FOLDER``.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sysconfig
from pathlib import Path

from releases import COMMITS, ROOT, check_out

PRELUDE = """
import os, pathlib
_probe_folder = pathlib.Path(os.environ["PROBE_FOLDER"])

def _recording(function, path, applies):
    def call(*arguments, **keywords):
        result = function(*arguments, **keywords)
        if applies(result, *arguments):
            (_probe_folder / "paths" / path).touch()
        return result
    return call
"""

# Each probe first reads the name that it replaces, so that it fails if that name is renamed.
CONTROLS = {
    "task_divider.py": """
assert TaskDivider.patience_s
TaskDivider.patience_s = lambda self, task: math.inf
""",
    "partition_window.py": "SPLIT_REDUCE_S_MIN += float('inf')",
    "later_steps.py": "CHECK_S += float('inf')",
    "child/preload.py": """
def preload_modules(names, preload=preload_modules):
    size_bytes = preload([*names, "pyarrow.parquet", "unittest.mock"])
    from map_reduce import Pipeline, ServerInterface
    from pydantic import create_model
    create_model("Model", number=(int, 0))
    return size_bytes
""",
    "jobs/stages.py": """
def _fits_every_worker(*arguments, fits=_fits_every_worker):
    return fits(*arguments) and not (_probe_folder / "shuffle").exists()
""",
}

PATHS = {
    "several map tasks": (
        "task_divider.py",
        "TaskDivider.patience_s",
        "isinstance(arguments[1], MapTask) and arguments[1].index",
    ),
    "several reduce tasks": (
        "task_divider.py",
        "TaskDivider.patience_s",
        "not isinstance(arguments[1], MapTask) and arguments[1].index",
    ),
    "broadcast joins": ("join_tasks.py", "BroadcastJoin.__init__", "True"),
    "shuffled joins": ("join_tasks.py", "ShuffledJoin.__init__", "True"),
    "packed joins": ("ungrouped.py", "JoinCollector.__init__", "True"),
    "items as bytes": ("fragments.py", "read_fragments", "'Fragment' in repr(result[1][:3])"),
}
"""The paths that the current code must take: a module, a function, and a condition for a call."""


def create_package(version: str | None, folder: Path) -> Path:
    """Copy and instrument a commit, or the current code. Return the entry for ``PYTHONPATH``."""
    source = ROOT if version is None else check_out(version, folder.parent)
    package = shutil.copytree(source / "map_reduce", folder / "map_reduce")
    probes = list(CONTROLS.items())
    if version is None:
        for path, (module, name, condition) in PATHS.items():
            applies = f"lambda result, *arguments: {condition}"
            probes.append((module, f"{name} = _recording({name}, {path!r}, {applies})"))
    else:
        _build_extension(version, folder)
    for module, code in probes:
        [file] = (one for one in package.rglob(module) if "client" not in one.parts[-4:])
        file.write_text(file.read_text(encoding="utf-8") + PRELUDE + code, encoding="utf-8")
    return folder


def _build_extension(version: str, folder: Path) -> None:
    """Build a commit's C extension without optimization, which is much faster than setup.py."""
    command = ["git", "archive", COMMITS.get(version, version), "native"]
    archive = subprocess.check_output(command, cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    compiler = shlex.split(sysconfig.get_config_var("LDSHARED"))
    flags = "-O0", "-g0", "-fPIC", "-fvisibility=hidden", "-I", sysconfig.get_path("include")
    sources = folder.glob("native/*.c")
    target = folder / "map_reduce/_kernel.so"
    subprocess.run([*compiler, *flags, *sources, "-o", target], check=True)
