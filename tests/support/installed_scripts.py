"""Runs a script with its own modules and with fake installed packages."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path


def run_with_packages(folder: Path, files: Mapping[str, str], **variables: str) -> str:
    """Write the files, run ``script.py``, and return its standard output and standard error.

    Paths that start with ``site/`` are written to a folder for installed packages.
    """
    base = folder / "base"
    packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(base)}))
    project = folder / "project"
    for name, text in files.items():
        path = packages / name.removeprefix("site/") if name.startswith("site/") else project / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    variables["PYTHONPATH"] = os.pathsep.join([str(packages), *sys.path])
    variables["PYTHONUSERBASE"] = str(base)
    done = subprocess.run(
        [sys.executable, "script.py"],
        cwd=project,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout
