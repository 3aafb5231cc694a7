"""Hides the differences between Linux, macOS and Windows.

Each topic has one interface, with separate implementations for POSIX and Windows. A few modules
outside this package also check the platform, mostly through the constants below.

Every process uses this package. Start with ``files/`` or ``processes/``.
"""

from __future__ import annotations

import os
import sys

IS_LINUX = sys.platform == "linux"
IS_MACOS = sys.platform == "darwin"
IS_WINDOWS = sys.platform == "win32"

if IS_WINDOWS:
    NAME = "Windows"
elif IS_MACOS:
    NAME = "macOS"
elif IS_LINUX:
    NAME = "Linux"
else:
    NAME = sys.platform

_WITHOUT_LINUX = (
    f"on {NAME}, each worker is a new interpreter, so many small jobs take longer than on Linux",
    f"on {NAME}, the memory limit is checked several times a second, so one call of native code "
    "can exceed it; no worker is killed before the machine runs out of memory",
    f"on {NAME}, a run does not notice that a function's results depend on earlier items",
)
_ON_WINDOWS = ("on Windows, nothing limits the size and number of the files that workers write",)
LIMITATIONS = () if IS_LINUX else (*_WITHOUT_LINUX, *_ON_WINDOWS * IS_WINDOWS)
"""The limitations of workers on this system compared with Linux, for ``map-reduce doctor``."""


def reject_on_windows(feature: str) -> None:
    """On Windows, raise a ConfigError saying that ``feature`` (e.g. "a cluster") is unavailable."""
    if IS_WINDOWS:
        from map_reduce.errors import ConfigError

        raise ConfigError(
            f"{feature} is not available on Windows, where jobs run on this machine only. Use WSL "
            "(https://learn.microsoft.com/windows/wsl/install), in which everything works as on "
            "Linux"
        )


def require_module(name: str, purpose: str) -> None:
    """Import an optional module of the standard library, or raise ConfigError if it is missing.

    ``purpose`` names the feature that needs the module, such as "a cluster".
    """
    try:
        __import__(name)
    except ImportError as error:
        from map_reduce.errors import ConfigError

        raise ConfigError(
            f"{purpose} needs the module {name} of the standard library, but {sys.executable} was "
            f"built without it ({error}). Use a Python that has this module"
        ) from error


def find_python() -> str:
    """Return the path of the Python interpreter for workers.

    A program that embeds Python, such as uWSGI, can set it with ``multiprocessing.set_executable``.
    """
    if _is_python(sys.executable) or "multiprocessing.spawn" not in sys.modules:
        return sys.executable
    # This import is free, because the check above found the module already loaded.
    from multiprocessing import spawn

    return os.fsdecode(spawn.get_executable() or sys.executable)


def reject_frozen_program() -> None:
    """Raise ConfigError in a frozen program, which would relaunch itself instead of a worker.

    Using another interpreter would not help, because it could not import the bundled modules.
    """
    if getattr(sys, "frozen", False) and not _is_python(sys.executable):
        from map_reduce.errors import ConfigError

        raise ConfigError(
            f"{sys.executable} is a frozen program, such as PyInstaller makes, so it has no Python "
            "interpreter with which to start worker processes. Run the program with Python, or "
            "give ServerInterface the address of a cluster"
        )


def _is_python(program: str | None) -> bool:
    """Return whether a program is named like a Python interpreter, such as python3.13t."""
    name = os.path.basename(program or "").lower().removesuffix(".exe")
    return name.rstrip("0123456789._dtw") in ("python", "pypy")
