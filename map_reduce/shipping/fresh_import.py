"""Determines the initial values of module variables by importing the modules in a new process.

The script cannot detect on its own whether a list or dict was mutated after the import. A worker
could detect it, but cache keys are computed before any worker runs, and often no worker runs at
all.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from typing import TypeVar

from map_reduce.errors import ConfigError
from map_reduce.pickling.process_state import PROCESS
from map_reduce.system import find_python, reject_frozen_program
from map_reduce.util.user_warnings import warn

T = TypeVar("T")

IMPORT_S_MAX = 120

_PROGRAM = f"""
import pickle, sys
sys.path[:], sys.argv[:] = pickle.load(sys.stdin.buffer)
from {__name__} import run_child_process
run_child_process()
"""


def call_in_new_process(function: Callable[[], T], *modules: str) -> T | None:
    """Call a function that imports ``modules`` in a new process, and return its result.

    On failure, warn and return None.
    """
    specs = (getattr(sys.modules.get(name), "__spec__", None) for name in modules)
    if any(getattr(spec, "_initializing", False) for spec in specs):
        # The module is still being imported, so importing it in the new process would start the
        # same run again.
        reason = "its import starts this run"
    else:
        try:
            reject_frozen_program()
            done = subprocess.run(
                [find_python(), "-c", _PROGRAM],
                input=pickle.dumps((sys.path, sys.argv)) + pickle.dumps(function),
                capture_output=True,
                timeout=IMPORT_S_MAX,
                check=False,
            )
        except ConfigError:
            reason = "the program is frozen"
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = type(error).__name__
        else:
            if done.returncode == 0 and done.stdout:
                result: T = pickle.loads(bytes.fromhex(done.stdout.split()[-1].decode()))
                return result
            last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            reason = last_line or f"exit status {done.returncode}"
    warn(
        f"it is not known whether your program has changed variables of {modules[0]}, "
        f"because a new process cannot import it ({reason}). If your function reads such a "
        "variable, pass its value as an argument, for example with functools.partial"
    )
    return None


def run_child_process() -> None:
    """Unpickle a function from stdin, call it, and write its pickled result to stdout."""
    function = pickle.load(sys.stdin.buffer)
    output = os.dup(1)
    os.dup2(2, 1)
    # This prevents a module-level ServerInterface from starting a node.
    PROCESS.is_worker = True
    with open(output, "w", encoding="ascii") as file:
        file.write(f"\n{pickle.dumps(function()).hex()}")
    # Exit without waiting for any threads that the import started.
    os._exit(0)
