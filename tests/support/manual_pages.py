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


def like_a_clone(folder: Path) -> Path:
    """The examples find no files but those of ``examples``."""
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


def for_the_shell(command: str) -> str:
    """The command with this Python's map-reduce."""
    return command.replace("map-reduce", f"'{sys.executable}' -m map_reduce", 1)


def run_command(command: str, folder: Path, typed: str = "") -> str:
    """Return its output. It has to succeed."""
    # The manual's commands use quoting that PowerShell understands, but cmd does not.
    if sys.platform == "win32":
        done = run(
            [sys.executable, "-m", "map_reduce", *shlex.split(command)[1:]], folder, input=typed
        )
    else:
        done = run(for_the_shell(command), folder, shell=True, input=typed)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def run_python_blocks(text: str, folder: Path, **options) -> tuple[list[str], list[str]]:
    """Blocks that begin with a file's name are saved there; the others run as one script.

    Returns the lines that it has printed, and those that the page shows.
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
