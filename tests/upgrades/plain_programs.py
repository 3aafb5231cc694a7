"""Runs the scripts in ``programs`` with two versions, and compares their output.

Each run uses a separate process, because the programs change module and ``logging`` state. Each
program has its own folder and cache. ``release_runs.py`` describes the kinds of run.
"""

from __future__ import annotations

import difflib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from release_runs import FIRST_RUN, SECOND_RUN, UPGRADED_RUN
from releases import Versions
from run_programs import PROGRAM_S_MAX

PLAIN_PROGRAMS = {path.stem: path for path in sorted(Path(__file__).parent.glob("programs/*.py"))}

REAL_TIME_ATTEMPTS = 3


class ProgramError(Exception):
    """A program failed or printed nothing, so its output cannot be compared."""


def find_break(folder: Path, program: Path, old: str, new: str | None) -> str | None:
    """Describe the first run that fails or whose output differs. Return None if there is none.

    A program is retried if its docstring says that it depends on real time, like a test with the
    ``real_time`` mark. A break shows in every attempt, but a stall of the machine does not.
    """
    description = _compare_once(folder, program, old, new)
    reason = re.search(r"Depends on real time: (.+)", program.read_text(encoding="utf-8"))
    for _ in range(REAL_TIME_ATTEMPTS - 1):
        if description and reason:
            print(f"REPEATED {program.stem} - {reason[1]}", flush=True)
            description = _compare_once(folder, program, old, new)
    return description


def _compare_once(folder: Path, program: Path, old: str, new: str | None) -> str | None:
    try:
        for kind, old_lines, new_lines in _run_pairs(folder, program, old, new):
            if old_lines != new_lines:
                names = old, new or "this code"
                changes = difflib.unified_diff(old_lines, new_lines, *names, n=0, lineterm="")
                return "\n".join([f"The {kind} differs:", *changes])
    except ProgramError as error:
        return str(error)
    return None


def _run_pairs(
    folder: Path, program: Path, old: str, new: str | None
) -> Iterator[tuple[str, list[str], list[str]]]:
    """Yield each kind of run, with the output of the older version and of the newer one."""
    old_user = Versions(Path(tempfile.mkdtemp(dir=folder)))
    new_user = Versions(Path(tempfile.mkdtemp(dir=folder)))
    yield FIRST_RUN, _run(program, old_user, old), _run(program, new_user, new)
    if "cache" in program.read_text(encoding="utf-8"):
        resumed = _run(program, old_user, old)
        yield SECOND_RUN, resumed, _run(program, new_user, new)
        if new is None:
            old_user.clear_outdated()
            resumed = _run(program, old_user, old)
            old_user.clear_outdated()
        yield UPGRADED_RUN, resumed, _run(program, old_user, new)


def _run(program: Path, user: Versions, version: str | None) -> list[str]:
    name = version or "this code"
    shutil.copy(program, user.home)
    with user.start(version, program.name, errors=subprocess.PIPE) as process:
        try:
            output, errors = process.communicate(timeout=PROGRAM_S_MAX)
        except subprocess.TimeoutExpired:
            raise ProgramError(f"It has not ended in {PROGRAM_S_MAX} s with {name}.") from None
        finally:
            process.kill()
    # A program that fails or is silent with both versions would otherwise pass as equal.
    if process.returncode:
        raise ProgramError(f"It has ended with status {process.returncode} with {name}:\n{errors}")
    if not output:
        raise ProgramError(f"It has printed nothing with {name}.")
    return output.splitlines()
