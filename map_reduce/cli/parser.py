"""Defines the command line: every command, its flags, and the function that runs it.

Each of these functions takes the parsed options and returns the exit status. Its module is imported
only when the command runs, so ``--help`` is fast, and no command loads another's dependencies.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from map_reduce._version import describe_this_build
from map_reduce.cli.command_groups import group_commands_in_help
from map_reduce.cli.flags import (
    NETWORK_HOSTS_MAX,
    Parser,
    add_certs_flag,
    add_cluster_flags,
    add_job_argument,
    add_output_flags,
    add_ssh_flags,
    lazy_command,
)
from map_reduce.cli.init_process import fork_if_init_process
from map_reduce.cli.run_flags import add_run_command
from map_reduce.cli.up_parser import add_up_and_down_commands
from map_reduce.system import reject_on_windows, require_module
from map_reduce.util.arguments import StoreOnce

NODE_DAYS = 365
"""Default validity period of a new certificate, in days."""


DUE_DAYS = 30
"""Number of days before expiry at which a certificate is due for renewal. Nodes warn later."""


class _PrintVersion(argparse.Action):
    """The argparse action for ``--version``.

    Unlike the standard action, it computes the code's digest only if the flag is given.
    """

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        print(f"map-reduce {describe_this_build()}")
        parser.exit()


def build_parser() -> Parser:
    """Return the parser for all commands. The parsed option ``command`` is the function to run."""
    parser = Parser(
        prog="map-reduce",
        description="Run plain Python functions in parallel, on one machine or on a cluster.\n"
        "In a script, use server.map(function, items). In the shell, use a command.",
    )
    parser.add_argument(
        "--version",
        action=_PrintVersion,
        nargs=0,
        default=argparse.SUPPRESS,
        help="print the version and the source code hash",
    )
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    add_run_command(commands).set_defaults(command=lazy_command("run", "run_job"))
    _add_job_commands(commands)
    _add_cache(commands)
    add_up_and_down_commands(commands)
    _add_cluster_commands(commands)
    _add_node(commands)
    _add_dashboard(commands)
    _add_certs(commands)
    _describe_subcommands(parser)
    group_commands_in_help(parser, commands)
    return parser


def _describe_subcommands(parser: argparse.ArgumentParser) -> None:
    """Show each subcommand's summary in its own ``--help``, unless it has a description."""
    for action in parser._actions:
        if not isinstance(action, argparse._SubParsersAction):
            continue
        for choice in action._choices_actions:
            command = action.choices[choice.dest]
            if choice.help and not command.description:
                command.description = f"{choice.help[0].upper()}{choice.help[1:]}."
            _describe_subcommands(command)


def _add_cache(commands: Any) -> None:
    """Add the commands that list and clear the cache."""
    cache = commands.add_parser("cache", help="list or clear the cache")
    cache.add_argument("--json", action="store_true", help="print machine-readable JSON")
    cache.set_defaults(command=lazy_command("cache", "list_cache"))
    # Suppress the subcommand's defaults, which would overwrite flags given before `clear`.
    clear = cache.add_subparsers(metavar="ACTION").add_parser(
        "clear", help="delete cache entries", argument_default=argparse.SUPPRESS
    )
    clear.add_argument(
        "name",
        nargs="?",
        default=None,
        metavar="NAME",
        help="delete only the entries of jobs with this name",
    )
    clear.add_argument(
        "--outdated",
        action="store_true",
        default=False,
        help="delete only the entries that this release cannot reuse; keeps all paid results",
    )
    clear.set_defaults(command=lazy_command("cache", "clear_cache"))
    for command in (cache, clear):
        add_cluster_flags(command)
        command.add_argument(
            "--scripts",
            action="store_true",
            help="use the local cache, even if a cluster is configured",
        )


def _add_job_commands(commands: Any) -> None:
    """Add the commands that inspect and manage a cluster's jobs."""
    jobs = commands.add_parser("jobs", help="list the running and past jobs of a cluster")
    jobs.add_argument("--all", action="store_true", help="list all past jobs, not only the latest")
    jobs.add_argument(
        "--scripts", action="store_true", help="list jobs that ran locally, without a cluster"
    )
    add_cluster_flags(jobs)
    jobs.add_argument("--json", action="store_true", help="print machine-readable JSON")
    jobs.set_defaults(command=lazy_command("history", "list_jobs"))

    show = commands.add_parser("show", help="show a job's status, errors and statistics")
    add_job_argument(show)
    show.add_argument("--json", action="store_true", help="print machine-readable JSON")
    show.set_defaults(command=lazy_command("history", "show_job"))

    logs = commands.add_parser("logs", help="show the output of a job's tasks")
    logs.add_argument(
        "--follow", action="store_true", help="follow the output until the job finishes"
    )
    add_job_argument(logs)
    logs.set_defaults(command=lazy_command("history", "show_logs"))

    replay = commands.add_parser("replay", help="rerun a failed call locally, for debugging")
    replay.add_argument(
        "--pdb", action="store_true", help="open the debugger at the line that fails"
    )
    replay.add_argument(
        "--record",
        action=StoreOnce,
        type=int,
        default=1,
        metavar="N",
        help="number of the failed record to replay",
    )
    add_job_argument(replay)
    replay.set_defaults(command=lazy_command("history", "replay_failure"))

    cancel = commands.add_parser("cancel", help="stop a job")
    release = commands.add_parser("release", help="stop a job, and delete its data and results")
    fetch = commands.add_parser("fetch", help="wait for a job, then print or save its results")
    for command in (cancel, release, fetch):
        add_job_argument(command)
    add_output_flags(fetch)
    cancel.set_defaults(command=lazy_command("jobs", "cancel_job"))
    release.set_defaults(command=lazy_command("jobs", "release_job"))
    fetch.set_defaults(command=lazy_command("jobs", "fetch_results"))


def _add_cluster_commands(commands: Any) -> None:
    """Add the commands that start, check, select and stop clusters."""
    cluster = commands.add_parser("cluster", help="start a cluster on this machine")
    cluster.add_argument("--nodes", type=int, default=3, help="number of nodes (default 3)")
    cluster.add_argument("--port", type=int, default=0, help="first port (default: any free ports)")
    cluster.add_argument("--slots", type=int, help="number of worker processes per node")
    cluster.add_argument("--detach", action="store_true", help="run the cluster in the background")
    cluster.set_defaults(command=lazy_command("cluster", "start_cluster", needs_posix="cluster"))

    status = commands.add_parser("status", help="show the nodes of a cluster and their jobs")
    add_cluster_flags(status)
    status.add_argument("--json", action="store_true", help="print machine-readable JSON")
    status.set_defaults(command=lazy_command("status", "show_status"))

    ring = commands.add_parser("ring", help="check whether a cluster is healthy")
    add_cluster_flags(ring)
    ring.add_argument("--json", action="store_true", help="print machine-readable JSON")
    ring.add_argument(
        "--wait",
        type=float,
        default=0.0,
        metavar="S",
        help="wait up to S seconds until the cluster is healthy",
    )
    ring.add_argument("--nodes", type=int, help="expected number of nodes")
    ring.add_argument(
        "--accept",
        action="store_true",
        help="accept the current cluster size, and stop reporting missing nodes",
    )
    ring.set_defaults(command=lazy_command("health", "check_ring", needs_posix="ring"))

    ping = commands.add_parser("ping", help="check the health of one node")
    ping.add_argument(
        "--address", metavar="HOST:PORT", help="address of the node (default: MR_HOST and MR_PORT)"
    )
    add_certs_flag(ping, "node or client")
    ping.add_argument("--json", action="store_true", help="print machine-readable JSON")
    ping.add_argument("--alive", action="store_true", help="only check whether the node responds")
    ping.set_defaults(command=lazy_command("health", "check_node", needs_posix="ping"))

    doctor = commands.add_parser(
        "doctor", help="find problems with this machine and its cluster, and suggest fixes"
    )
    add_cluster_flags(doctor, "node or client")
    doctor.set_defaults(command=_run_doctor)

    use = commands.add_parser(
        "use", help="choose the cluster that ServerInterface() and the commands use"
    )
    use.add_argument(
        "addresses", nargs="*", metavar="HOST:PORT", help="one or more nodes of the cluster"
    )
    add_certs_flag(use, "client")
    use.add_argument("--nodes", type=int, help="wait until the cluster has this number of nodes")
    use.add_argument(
        "--through",
        action="append",
        default=[],
        metavar="HOST",
        help="reach the nodes through ssh to this host; repeat it to add fallback hosts",
    )
    add_ssh_flags(use)
    use.add_argument("--forget", action="store_true", help="remove the saved cluster configuration")
    use.add_argument("--source", default="", help=argparse.SUPPRESS)
    use.set_defaults(command=lazy_command("use", "choose_cluster", needs_posix="use"))

    stop = commands.add_parser("stop", help="stop all nodes of a cluster")
    add_cluster_flags(stop, "node")
    stop.set_defaults(command=lazy_command("cluster", "stop_nodes", needs_posix="stop"))

    slurm = commands.add_parser("slurm-script", help="print the batch script for Slurm")
    slurm.set_defaults(command=lazy_command("slurm", "print_script"))


def _add_node(commands: Any) -> None:
    """Add the command that runs a single node, which is intended for process supervisors."""
    node = commands.add_parser("node", help="run one node, until Ctrl-C")
    add = node.add_argument
    add("--host", help="address to listen on (default 127.0.0.1; MR_HOST)")
    add("--port", type=int, help="port to listen on (default: any free port; MR_PORT)")
    add(
        "--join",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="join the cluster of the node at this address",
    )
    add(
        "--found",
        action="store_true",
        help="start a new cluster if none of the --join nodes belongs to one",
    )
    add("--slots", type=int, help="number of worker processes (MR_SLOTS)")
    add(
        "--memory",
        type=int,
        metavar="MB",
        help="total memory limit for the node and its workers, in MiB (Linux)",
    )
    add("--show-output", action="store_true", help="print the output, logs and warnings of tasks")
    add("--data-folder", type=Path, help="folder for data (MR_DATA_FOLDER)")
    add(
        "--history-jobs-max",
        type=int,
        metavar="N",
        help="number of jobs to keep in the history (MR_HISTORY_JOBS_MAX)",
    )
    add(
        "--history-days-max",
        type=float,
        metavar="DAYS",
        help="days to keep jobs in the history (MR_HISTORY_DAYS_MAX)",
    )
    add(
        "--metrics-address",
        metavar="HOST:PORT",
        help="serve /metrics and /health at this address; a port alone means loopback "
        "(MR_METRICS_ADDRESS)",
    )
    add_certs_flag(node, "node")
    add("--ready-fd", type=int, help=argparse.SUPPRESS)
    add("--lifeline", action="store_true", help=argparse.SUPPRESS)
    node.set_defaults(command=_run_node)


def _run_doctor(options: argparse.Namespace) -> int:
    require_module("ssl", "map-reduce doctor")
    return lazy_command("doctor", "diagnose")(options)


def _run_node(options: argparse.Namespace) -> int:
    reject_on_windows("map-reduce node")
    require_module("ssl", "map-reduce node")
    # Fork before importing the node's modules, so that only one process pays for their memory.
    fork_if_init_process()
    from map_reduce.cli.node import run_node

    return run_node(options)


def _add_dashboard(commands: Any) -> None:
    """Add the command that serves the dashboard."""
    command = commands.add_parser("dashboard", help="open the web dashboard for jobs and nodes")
    add_cluster_flags(command)
    command.add_argument(
        "--port", type=int, default=0, help="port to listen on (default: any free port)"
    )
    command.add_argument(
        "--host-name",
        action="append",
        default=[],
        metavar="NAME",
        help="public host name or URL of the dashboard, if it is behind a proxy",
    )
    command.add_argument("--no-browser", action="store_true", help="only print the link")
    command.set_defaults(command=lazy_command("dashboard", "open_dashboard"))


def _add_certs(commands: Any) -> None:
    """Add the commands that create and show certificates."""
    certs = commands.add_parser("certs", help="create and show certificates")
    actions = certs.add_subparsers(metavar="ACTION", required=True)

    init = actions.add_parser("init", help="create a cluster's certificate authority")
    init.set_defaults(command=lazy_command("certs", "init_authority", needs_posix="certs"))

    issue = actions.add_parser("issue", help="issue certificates for a node or a client")
    issue.add_argument("name", nargs="?", metavar="NODE", help="name of the node")
    issue.add_argument(
        "--client",
        action=StoreOnce,
        metavar="NAME",
        help="issue certificates for a client instead",
    )
    issue.add_argument(
        "--host", action="append", default=[], help="address or name of the node; can be repeated"
    )
    issue.add_argument(
        "--network",
        action="append",
        default=[],
        metavar="A.B.C.D/N",
        help=f"include all addresses of this network (at most {NETWORK_HOSTS_MAX})",
    )
    issue.add_argument("--renew", action="store_true", help="replace existing certificates")
    issue.set_defaults(command=lazy_command("certs", "issue_certs", needs_posix="certs"))

    renew = actions.add_parser(
        "renew", help="renew all certificates that expire soon or have expired"
    )
    renew.add_argument(
        "--within",
        type=float,
        default=DUE_DAYS,
        metavar="DAYS",
        help=f"renew certificates that expire within this many days (default {DUE_DAYS})",
    )
    renew.set_defaults(command=lazy_command("certs", "renew_certs", needs_posix="certs"))
    for action in (issue, renew):
        action.add_argument(
            "--days",
            type=int,
            default=NODE_DAYS,
            help=f"validity period in days (default {NODE_DAYS})",
        )

    roll = actions.add_parser("roll-over", help="rotate the certificate authority, in two steps")
    roll.add_argument("--finish", action="store_true", help="stop trusting the old authority")
    roll.set_defaults(command=lazy_command("certs", "roll_over_authority", needs_posix="certs"))

    show = actions.add_parser(
        "show", help="show the certificates in a folder, and when they expire"
    )
    show.set_defaults(command=lazy_command("certs", "show_certs", needs_posix="certs"))

    for action in (init, issue, renew, roll, show):
        action.add_argument(
            "--folder",
            type=Path,
            help="folder for certificates (default: map-reduce/certs in the configuration folder)",
        )
