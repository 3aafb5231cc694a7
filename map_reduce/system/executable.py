"""Finds the program that runs worker processes.

That is ``sys.executable``, unless Python is embedded in another program, such as uWSGI, or is
packed into one by a tool such as PyInstaller.
"""

from __future__ import annotations

import os
import sys


def find_python() -> str:
    """Return the interpreter for workers. If this program is none, it can name one with
    ``multiprocessing.set_executable``."""
    if _is_python(sys.executable) or "multiprocessing.spawn" not in sys.modules:
        return sys.executable
    from multiprocessing import spawn  # set_executable has loaded it

    return os.fsdecode(spawn.get_executable() or sys.executable)


def refuse_frozen_program() -> None:
    """Raise ConfigError in a frozen program, which would start itself in place of each worker.
    Another interpreter is no help, because it cannot import the modules inside the program."""
    if getattr(sys, "frozen", False) and not _is_python(sys.executable):
        from map_reduce.errors import ConfigError  # late: it would delay the start of workers

        raise ConfigError(
            f"{sys.executable} is a frozen program, such as PyInstaller makes, so it has no Python "
            "interpreter with which to start worker processes. Run the program with Python, or "
            "give ServerInterface the address of a cluster"
        )


def _is_python(program: str | None) -> bool:
    """Whether the file has the name of an interpreter, such as python3.13t or pythonw.exe."""
    name = os.path.basename(program or "").lower().removesuffix(".exe")
    return name.rstrip("0123456789._dtw") in ("python", "pypy")
