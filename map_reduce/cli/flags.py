"""Argument parsing helpers and flags that several commands share."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from map_reduce.errors import did_you_mean
from map_reduce.system import reject_on_windows, require_module
from map_reduce.util.arguments import StoreOnce
from map_reduce.util.redaction import redact_links
from map_reduce.writers.formats import FORMATS

NETWORK_HOSTS_MAX = 256
"""Maximum number of addresses in a certificate. Every handshake then sends about 4 kB."""


class Parser(argparse.ArgumentParser):
    """An argument parser that suggests the correct command or flag after a typo."""

    def __init__(self, **details: Any) -> None:
        self._commands: Mapping[str, Parser] | None = None
        super().__init__(**details)

    def add_subparsers(self, **details: Any) -> Any:
        added = super().add_subparsers(**details)
        self._commands = added.choices
        return added

    def error(self, message: str) -> NoReturn:
        super().error(redact_links(message))

    def check(self, arguments: Sequence[str]) -> None:
        """Exit with a hint if a command or flag looks like a misspelling of a known one.

        All other errors are left to argparse.
        """
        flags = [name for name in self._option_string_actions if name.startswith("--")]
        for at, word in enumerate(arguments):
            flag = word.partition("=")[0]
            if word == "--":
                return
            if flag.startswith("--"):
                known = any(flag_known.startswith(flag) for flag_known in flags)
                if not known and (hint := did_you_mean(flag, flags)):
                    self.error(f"unknown flag {flag!r}{hint}")
            elif self._commands is not None and not word.startswith("-"):
                if word in self._commands:
                    self._commands[word].check(arguments[at + 1 :])
                elif hint := did_you_mean(word, self._commands):
                    self.error(f"unknown command {word!r}{hint}")
                return


def add_output_flags(command: argparse._ActionsContainer) -> None:
    """Add the flags that control how results are printed or saved."""
    add = command.add_argument
    add(
        "--top",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="print only the N results with the largest values",
    )
    add(
        "--bad-records",
        action=StoreOnce,
        metavar="FILE",
        help="save all records that were skipped, with their errors, as JSON Lines",
    )
    add = command.add_mutually_exclusive_group().add_argument
    add("--table", action="store_true", help="print an aligned table (default on a terminal)")
    add("--tsv", action="store_true", help="print TSV with a header")
    add("--csv", action="store_true", help="print CSV with a header")
    add("--json", action="store_true", help="print one [key, value] per line")
    add = command.add_argument
    add(
        "--output",
        action=StoreOnce,
        metavar="FOLDER",
        help="save the results as files in this folder, or at s3://BUCKET/NAME",
    )
    add(
        "--format",
        action=StoreOnce,
        metavar="|".join(FORMATS),
        help="format of the output files (default: from the extension, or jsonl); csv.gz is "
        "compressed",
    )
    add(
        "--mode",
        action=StoreOnce,
        choices=("error", "overwrite", "append"),
        help="what to do if the output already exists (default: error)",
    )
    add("--single-file", action="store_true", help="save a single file at the --output path")
    add(
        "--partition-by",
        action=StoreOnce,
        type=lambda names: [name.strip() for name in names.split(",")],
        metavar="NAMES",
        help="partition the output by these columns, into folders such as year=2026",
    )
    add(
        "--rows-per-file",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="save at most this many rows in each file",
    )
    add(
        "--bytes-per-file",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="save at most this many bytes in each file, after compression",
    )
    add(
        "--write-header",
        nargs="?",
        const=True,
        type=lambda names: [name.strip() for name in names.split(",")],
        metavar="NAMES",
        help="write a header row in each CSV file, optionally with names such as city,total",
    )
    add(
        "--by",
        action=StoreOnce,
        metavar="FUNCTION",
        help="function that returns the file name for a key; use str for one file per key",
    )


def add_job_argument(command: argparse.ArgumentParser) -> None:
    """Add the ``JOB`` argument, and the flags that select the job's cluster."""
    command.add_argument(
        "job", metavar="JOB", help="id of the job, or a prefix of it (see map-reduce jobs)"
    )
    add_cluster_flags(command)


def add_cluster_flags(command: argparse._ActionsContainer, whose: str = "client") -> None:
    """Add the flags that select a cluster and its credentials."""
    command.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="address of any cluster node (default: found automatically)",
    )
    add_certs_flag(command, whose)


def add_certs_flag(command: argparse._ActionsContainer, whose: str) -> None:
    """Add the ``--certs`` flag, which selects the certificate folder of a node or client."""
    command.add_argument(
        "--certs",
        type=Path,
        dest="certs_folder",
        metavar="FOLDER",
        help=f"folder with the {whose} certificates (MR_CERTS_FOLDER)",
    )


def lazy_command(
    module: str, function: str, *, needs_posix: str = ""
) -> Callable[[argparse.Namespace], int]:
    """Return a command function that imports its module from ``cli`` only when it is called.

    Args:
        needs_posix: the command's name, if the command is not available on Windows.
    """

    def run(options: argparse.Namespace) -> int:
        if needs_posix:
            reject_on_windows(f"map-reduce {needs_posix}")
            require_module("ssl", f"map-reduce {needs_posix}")
        status: int = getattr(import_module(f"map_reduce.cli.{module}"), function)(options)
        return status

    return run


def add_ssh_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that control how ssh is invoked."""
    add = parser.add_argument
    add("--ssh", metavar="COMMAND", help="command to use for ssh, such as 'ssh -J gate'")
    add("--ssh-config", metavar="FILE", help="configuration file for ssh")
