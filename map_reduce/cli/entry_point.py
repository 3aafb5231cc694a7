"""Parses the command line, runs the command, and converts errors into an exit status."""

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
            # Flush now, while an error can still be reported.
            sys.stdout.flush()
    except BrokenPipeError:
        # The reader has closed the pipe, as in `map-reduce run … | head`.
        _discard_output()
        return EXIT_FAILED
    except OSError as error:
        # For example, the output is redirected to a full disk.
        _discard_output()
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_FAILED


def _run_command(arguments: Sequence[str]) -> int:
    parser = build_parser()
    if not arguments:
        parser.print_help(sys.stderr)
        parser.exit(EXIT_USAGE)
    parser.check(arguments)
    options = parser.parse_args(arguments)
    command: Callable[[argparse.Namespace], int] = options.command
    try:
        set_up_logging()
        return command(options)
    except ConfigError as error:
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_USAGE
    except (MapReduceError, MapReduceWarning) as error:
        # A warning is raised only if Python runs with -W error.
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _discard_output() -> None:
    """Redirect stdout to the null device, so that Python does not retry the write at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
