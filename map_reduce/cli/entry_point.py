"""The command ``map-reduce``: parse the flags, and call one function.

Exit statuses: 0; 1 if the command failed, or the reader of its output stopped reading; 2 for a
mistake on the command line or in a setting; 3 to 7 for problems of a cluster
(``cli/health.py``); 130 after Ctrl-C.

**A container's first process.** The kernel makes process 1 the parent of all processes whose parent
has ended, such as those that user code leaves behind. An ended process stays a zombie, and counts
against limits, until its parent waits for it. A node cannot wait for any child, because it would
take the exit statuses that its other parts wait for. So if a node would be process 1, it runs as a
child of it instead::

    process 1: waits, reaps, hands on signals ──▶ the node ──▶ template ──▶ workers ──▶ …

With ``docker run --init`` there already is such a process, and nothing is done.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence

from map_reduce._version import VERSION
from map_reduce.cli.certs import add_certs_command
from map_reduce.cli.cluster import add_clusters, add_dashboard, add_node
from map_reduce.cli.flags import EXIT_FAILED, Parser
from map_reduce.cli.jobs import add_jobs
from map_reduce.cli.logs import set_up_logging
from map_reduce.cli.run import add_run
from map_reduce.errors import ConfigError, MapReduceError

EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command, and return its exit status."""
    if sys.stdout is None:
        raise SystemExit("map-reduce: standard output is closed")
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
    parser = _parser()
    parser.check(arguments)
    options = parser.parse_args(arguments)
    command: Callable[[argparse.Namespace], int] = options.command
    try:
        set_up_logging()
        return command(options)
    except ConfigError as error:
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_USAGE
    except MapReduceError as error:
        print(f"map-reduce: {error}", file=sys.stderr)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _discard_output() -> None:
    """Discard the remaining output, so that the interpreter does not try to write it when it
    exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _parser() -> Parser:
    parser = Parser(prog="map-reduce", description="MapReduce on a ring of equal nodes.")
    parser.add_argument("--version", action="version", version=f"map-reduce {VERSION}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    add_run(commands)
    add_jobs(commands)
    add_clusters(commands)
    add_node(commands)
    add_dashboard(commands)
    add_certs_command(commands)
    return parser
