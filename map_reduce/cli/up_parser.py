"""Defines the flags of ``map-reduce up`` and ``down``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from map_reduce.cli.flags import add_ssh_flags, lazy_command
from map_reduce.util.arguments import StoreOnce

WAIT_S = 180.0


def add_up_and_down_commands(commands: Any) -> None:
    """Add the commands that set up and shut down a cluster over ssh."""
    up = commands.add_parser(
        "up",
        help="set up a cluster over ssh, or repair, extend or upgrade it",
        epilog="Example: map-reduce up alice@a alice@b alice@c. Hosts and flags are remembered.",
    )
    add = up.add_argument
    add(
        "names",
        nargs="*",
        metavar="HOST",
        help="ssh destinations; HOST=ADDRESS also sets the node's address",
    )
    add(
        "--hosts", action=StoreOnce, type=Path, metavar="FILE", help="a file with one host per line"
    )
    add(
        "--packages",
        choices=("none", "extras", "all"),
        help="which local packages to install on the hosts besides map-reduce (default: extras)",
    )
    add(
        "--same-packages",
        action="store_const",
        dest="packages",
        const="all",
        help="install all local packages, at the same versions; the same as --packages all",
    )
    add(
        "--requirements",
        action=StoreOnce,
        metavar="FILE",
        help="pip requirements file to install on the hosts",
    )
    add(
        "--python",
        metavar="PROGRAM",
        help="Python interpreter for the listed hosts, or for all hosts if none are listed "
        "(default: found on the PATH)",
    )
    add(
        "--init",
        action=StoreOnce,
        metavar="LINE",
        help="shell command that prepares a host's environment, such as 'module load python'",
    )
    add("--port", type=int, help="the first of the two ports of each node (default 9000)")
    add(
        "--folder",
        help="installation and data folder on the hosts (default ~/.local/share/map-reduce)",
    )
    add(
        "--env",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="environment variable for the nodes and your functions, such as MR_SLOTS=4; without "
        "a value, the local value is used; can be repeated",
    )
    up.set_defaults(command=lazy_command("up", "run_up_command", needs_posix="up"))

    down = commands.add_parser("down", help="stop the cluster that map-reduce up started")
    down.add_argument("names", nargs="*", metavar="HOST", help="remove only these hosts")
    down.add_argument(
        "--delete-data", action="store_true", help="also delete data, programs and certificates"
    )
    down.set_defaults(command=lazy_command("up", "run_down_command", needs_posix="down"))

    for command in (up, down):
        add_ssh_flags(command)
        command.add_argument(
            "--wait",
            type=float,
            default=WAIT_S,
            metavar="S",
            help="seconds to wait for a healthy ring after each change, or for running jobs before "
            f"an upgrade (default {WAIT_S:g})",
        )
