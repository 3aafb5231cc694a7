"""Runs an mrjob program, or its tests, with this package substituted for ``mrjob``."""

from __future__ import annotations

import importlib.util
import os
import runpy
import sys

from map_reduce.mrjob.job import EXIT_USAGE
from map_reduce.pickling.stand_ins import install_stand_in

USAGE = """\
usage: python -m map_reduce.mrjob PROGRAM.py [ARGUMENT ...]
       python -m map_reduce.mrjob -m MODULE [ARGUMENT ...]

Runs a program that imports mrjob, unchanged. For its tests: -m unittest, or -m pytest."""


def main(arguments: list[str]) -> int:
    """Run a script or module as Python would, and return the exit status unless it exits itself."""
    install_stand_in("mrjob", "map_reduce.mrjob")
    match arguments:
        case ["-h" | "--help", *_]:
            print(USAGE)
        case ["-m", module, *rest]:
            if not _is_module(module):
                return _usage_error(f"map-reduce: there is no module {module!r}")
            sys.argv = [module, *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *_] if not script.startswith("-"):
            if not os.path.exists(script):
                return _usage_error(
                    f"map-reduce: there is no program {script!r} in {os.getcwd()!r}"
                )
            if not (sys.flags.isolated or getattr(sys.flags, "safe_path", False)):
                # Remove the current directory, which Python adds to the path for -m.
                del sys.path[0]
            sys.path.insert(0, os.path.dirname(os.path.realpath(script)))
            sys.argv = arguments
            runpy.run_path(os.path.abspath(script), run_name="__main__")
        case _:
            return _usage_error(USAGE)
    return 0


def _is_module(name: str) -> bool:
    return bool(top := name.partition(".")[0]) and importlib.util.find_spec(top) is not None


def _usage_error(text: str) -> int:
    print(text, file=sys.stderr)
    return EXIT_USAGE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
