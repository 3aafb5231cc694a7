"""Runs the manual's examples in the same way as a reader would."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]

PYTHON = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
SAVED_AS = re.compile(r"# ([\w/]+\.py)\n")
INDENTED = re.compile(r"^    # \w+\.py\n(?:    .*\n)+", re.MULTILINE)
COMMAND = re.compile(r"^    (map-reduce .*?)(?:\s+#.*)?$", re.MULTILINE)
PRINTED = "#> "


def copy_examples(folder: Path) -> Path:
    """Copy ``examples`` into ``folder``. The manual's code must not need any other files."""
    shutil.copytree(ROOT / "examples", folder / "examples")
    return folder


def environment() -> dict[str, str]:
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {**os.environ, "PYTHONPATH": path}


def run(command, folder, timeout_s=100, **options):
    return subprocess.run(
        command,
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        # Under Wine, each worker takes seconds to start.
        timeout=5 * timeout_s if os.name == "nt" else timeout_s,
        **options,
    )


def with_current_python(command: str) -> str:
    """Rewrite a ``map-reduce`` command to use the current interpreter."""
    return command.replace("map-reduce", f"'{sys.executable}' -m map_reduce", 1)


def run_command(command: str, folder: Path, typed: str = "") -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    # The manual's commands use quoting that PowerShell understands, but cmd does not.
    if sys.platform == "win32":
        done = run(
            [sys.executable, "-m", "map_reduce", *shlex.split(command)[1:]], folder, input=typed
        )
    else:
        done = run(with_current_python(command), folder, shell=True, input=typed)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def run_python_blocks(text: str, folder: Path, **options) -> tuple[list[str], list[str]]:
    """Run a page's Python blocks as one script, and return the actual and expected output lines.

    A block that starts with a file name is saved to that file instead.
    """
    script = ""
    files = [textwrap.dedent(block) for block in INDENTED.findall(text)]
    for block in [*PYTHON.findall(text), *files]:
        if saved := SAVED_AS.match(block):
            (folder / saved[1]).write_text(block, encoding="utf-8")
        elif not block.startswith(">>>"):
            script += block + "\n"
    (folder / "page.py").write_text(script, encoding="utf-8")
    done = run([sys.executable, "page.py"], folder, **options)
    assert done.returncode == 0, done.stderr
    shown = [line[len(PRINTED) :] for line in script.splitlines() if line.startswith(PRINTED)]
    return done.stdout.splitlines(), shown
