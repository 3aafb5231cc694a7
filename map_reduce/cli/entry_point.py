"""Runs the command that a command line names, and turns its errors into an exit status."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence

from map_reduce.cli.exit_status import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE
from map_reduce.cli.logs import set_up_logging
from map_reduce.cli.parser import build_parser
from map_reduce.errors import ConfigError, MapReduceError, MapReduceWarning
from map_reduce.system.console import write_output_as_utf8


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command, and return its exit status."""
    if sys.stdout is None:
        raise SystemExit("map-reduce: standard output is closed")
    write_output_as_utf8()
    try:
        try:
            return _run_command(sys.argv[1:] if arguments is None else arguments)
        finally:
            sys.stdout.flush()  # here, where an error can still be reported
    except BrokenPipeError:  # as in: map-reduce run … | head
        _discard_output()
        return EXIT_FAILED
    except OSError as error:  # for example, the output's disk is full
        _discard_output()
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_FAILED


def _run_command(arguments: Sequence[str]) -> int:
    parser = build_parser()
    parser.check(arguments)
    options = parser.parse_args(arguments)
    command: Callable[[argparse.Namespace], int] = options.command
    try:
        set_up_logging()
        return command(options)
    except ConfigError as error:
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_USAGE
    except (MapReduceError, MapReduceWarning) as error:  # a warning only with -W error
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _discard_output() -> None:
    """Discard the remaining output, so that the interpreter does not try to write it when it
    exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
