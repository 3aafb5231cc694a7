"""The command ``map-reduce``: parse the flags, and call one function.

Exit statuses: 0; 1 if the command failed, or the reader of its output stopped reading; 2 for a
mistake on the command line or in a setting; 3 to 7 for problems of a cluster
(``client/health.py``); 130 after Ctrl-C.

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
import contextlib
import dataclasses
import ipaddress
import json
import logging
import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, NoReturn

from map_reduce._version import VERSION
from map_reduce.errors import ConfigError, MapError, MapReduceError, ReduceError, did_you_mean
from map_reduce.files import INPUT_FORMATS
from map_reduce.util.arguments import StoreOnce
from map_reduce.util.redaction import redact_links
from map_reduce.writers.text import BY_TASKS, FORMATS, split_format

EXIT_FAILED = 1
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


class _Parser(argparse.ArgumentParser):
    """A parser that suggests the right command or flag after a typing error."""

    def __init__(self, **details: Any) -> None:
        self._flags: list[str] = []
        self._commands: Mapping[str, _Parser] | None = None
        super().__init__(**details)

    def add_argument(self, *names: Any, **details: Any) -> argparse.Action:
        self._flags += [name for name in names if name.startswith("--")]
        return super().add_argument(*names, **details)

    def add_subparsers(self, **details: Any) -> Any:
        added = super().add_subparsers(**details)
        self._commands = added.choices
        return added

    def error(self, message: str) -> NoReturn:
        super().error(redact_links(message))

    def check(self, arguments: Sequence[str]) -> None:
        """Exit with a hint if a command or flag looks like a known one; argparse reports all other
        errors."""
        for at, word in enumerate(arguments):
            flag = word.partition("=")[0]
            if word == "--":
                return
            if flag.startswith("--"):
                known = any(flag_known.startswith(flag) for flag_known in self._flags)
                if not known and (hint := did_you_mean(flag, self._flags)):
                    self.error(f"there is no flag {flag!r}{hint}")
            elif self._commands is not None and not word.startswith("-"):
                if word in self._commands:
                    self._commands[word].check(arguments[at + 1 :])
                elif hint := did_you_mean(word, self._commands):
                    self.error(f"there is no command {word!r}{hint}")
                return


def _parser() -> _Parser:
    parser = _Parser(prog="map-reduce", description="MapReduce on a ring of equal nodes.")
    parser.add_argument("--version", action="version", version=f"map-reduce {VERSION}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    _add_run(commands)
    _add_jobs(commands)
    _add_clusters(commands)
    _add_node(commands)
    _add_dashboard(commands)
    add_certs_command(commands)
    return parser


def _add_run(commands: Any) -> None:
    """Add the command that most people need first."""
    run = commands.add_parser(
        "run",
        help="run a job over files, and print its results",
        epilog="Example: map-reduce run 'logs/*' --map 'fields(7)' --reduce count --top 20",
    )
    add = run.add_argument
    add("files", nargs="+", metavar="FILE", help="paths or patterns; - is standard input")
    for role, ready in (
        ("map", "words or 'fields(7)'"),
        ("reduce", "sum or 'top(3)'"),
        ("combine", ""),
    ):
        add(
            f"--{role}",
            action=StoreOnce,
            metavar="WHERE:NAME",
            help=f"the {role} function, as in jobs.py:count or package.module:count"
            + (f"; or a ready-made one, as in {ready}" if ready else ""),
        )
    for role in ("mapper", "combiner", "reducer"):
        add(f"--{role}", action=StoreOnce, metavar="COMMAND", help=f"a shell command as the {role}")
    add(
        "--many-reducers",
        action="store_true",
        help="run --reducer several times, each time with different keys",
    )
    _add_access(run)
    add(
        "--on",
        metavar="ADDRESS",
        help="run the job on Dask, Ray or Spark, such as dask://HOST:8786",
    )
    add(
        "--encoding",
        action=StoreOnce,
        default="utf-8",
        help="encoding of the files (default utf-8)",
    )
    add(
        "--input-format",
        action=StoreOnce,
        default="lines",
        choices=INPUT_FORMATS,
        help="what map receives: lines (default), rows of CSV or Parquet, JSON, records of several "
        "lines, or whole files as text or bytes",
    )
    add(
        "--begin",
        action=StoreOnce,
        metavar="PATTERN",
        help="how the first line of a record begins, such as '>'",
    )
    add(
        "--separator",
        action=StoreOnce,
        metavar="TEXT",
        help=r"text between records, such as '\n\n', or between columns of CSV",
    )
    add(
        "--header",
        action=StoreOnce,
        metavar="NAMES",
        help="names for the columns of CSV, such as city,amount",
    )
    add(
        "--skip-lines",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="skip N lines above the first row of CSV",
    )
    add(
        "--escape",
        action=StoreOnce,
        metavar="SIGN",
        help=r"what stands before quotes within columns of CSV: '\'",
    )
    add(
        "--no-quotes",
        dest="quotes",
        action="store_const",
        const=False,
        help="quotes in CSV are text, as in many TSV files",
    )
    add("--sort", action="store_true", help="sort the results by key")
    add(
        "--sort-values",
        action=StoreOnce,
        nargs="?",
        const="",
        metavar="WHERE:NAME",
        help="sort the values that reduce gets, by a function if you name one",
    )
    _add_results(run)
    add(
        "--on-bad-record",
        default="fail",
        metavar="fail|skip:N|skip:P%",
        help="how many bad records can be left out (default: none)",
    )
    add("--task-timeout", type=float, metavar="S", help="seconds that one record or key can take")
    add("--memory", type=int, metavar="MIB", help="MiB of memory that a worker process can use")
    add("--no-backups", action="store_true", help="do not start slow tasks a second time")
    add("--profile", action="store_true", help="measure how much time each function takes")
    add("--dashboard", action="store_true", help="print a link to a page about the job")
    run.set_defaults(command=_run)


def _add_jobs(commands: Any) -> None:
    """Add the commands about the jobs of a cluster."""
    jobs = commands.add_parser("jobs", help="list the running and past jobs of a cluster")
    jobs.add_argument("--all", action="store_true", help="list all past jobs, not only the latest")
    jobs.add_argument("--scripts", action="store_true", help="list jobs that ran inside scripts")
    _add_access(jobs)
    jobs.add_argument("--json", action="store_true", help="print JSON for programs")
    jobs.set_defaults(command=_jobs)

    show = commands.add_parser("show", help="show everything that is known about a job")
    _add_job(show)
    show.add_argument("--json", action="store_true", help="print JSON for programs")
    show.set_defaults(command=_show)

    logs = commands.add_parser("logs", help="show the output that a job has printed")
    logs.add_argument("--follow", action="store_true", help="continue until the job has ended")
    _add_job(logs)
    logs.set_defaults(command=_logs)

    replay = commands.add_parser(
        "replay", help="call a function again with the record that it failed at"
    )
    replay.add_argument(
        "--pdb", action="store_true", help="open the debugger at the line that fails"
    )
    replay.add_argument(
        "--record",
        action=StoreOnce,
        type=int,
        default=1,
        metavar="N",
        help="choose another record that failed",
    )
    _add_job(replay)
    replay.set_defaults(command=_replay)

    cancel = commands.add_parser("cancel", help="stop a job")
    release = commands.add_parser("release", help="stop a job, and delete its data and results")
    fetch = commands.add_parser("fetch", help="wait for a job, then print or save its results")
    for command in (cancel, release, fetch):
        _add_job(command)
    _add_results(fetch)
    cancel.set_defaults(command=_cancel)
    release.set_defaults(command=_release)
    fetch.set_defaults(command=_fetch)


def _add_clusters(commands: Any) -> None:
    """Add the commands about clusters."""
    cluster = commands.add_parser("cluster", help="run a ring of nodes on this machine")
    cluster.add_argument("--nodes", type=int, default=3, help="number of nodes (default 3)")
    cluster.add_argument("--port", type=int, default=0, help="first port (default: free ones)")
    cluster.add_argument("--slots", type=int, help="number of worker processes of each node")
    cluster.add_argument("--detach", action="store_true", help="run the cluster in the background")
    cluster.set_defaults(command=_cluster)

    status = commands.add_parser("status", help="show the nodes of a cluster and their jobs")
    _add_access(status)
    status.add_argument("--json", action="store_true", help="print JSON for programs")
    status.set_defaults(command=_status)

    ring = commands.add_parser("ring", help="check whether a cluster is healthy")
    _add_access(ring)
    ring.add_argument("--json", action="store_true", help="print JSON for programs")
    ring.add_argument(
        "--wait",
        type=float,
        default=0.0,
        metavar="S",
        help="wait up to S seconds until everything is in order",
    )
    ring.add_argument("--nodes", type=int, help="number of nodes that the cluster should have")
    ring.add_argument(
        "--accept", action="store_true", help="stop expecting the nodes that are gone"
    )
    ring.set_defaults(command=_ring)

    ping = commands.add_parser("ping", help="check one node")
    ping.add_argument(
        "--address", metavar="HOST:PORT", help="address of the node (default: MR_HOST and MR_PORT)"
    )
    _add_certs(ping, "node or client")
    ping.add_argument("--json", action="store_true", help="print JSON for programs")
    ping.add_argument("--alive", action="store_true", help="only check whether the node answers")
    ping.set_defaults(command=_ping)

    doctor = commands.add_parser(
        "doctor", help="find problems of this machine and its cluster, and say how to fix them"
    )
    _add_access(doctor, "node or client")
    doctor.set_defaults(command=_doctor)

    use = commands.add_parser(
        "use", help="choose the cluster that ServerInterface() and the commands use"
    )
    use.add_argument(
        "addresses", nargs="*", metavar="HOST:PORT", help="one or more nodes of the cluster"
    )
    _add_certs(use, "client")
    use.add_argument("--nodes", type=int, help="wait until the cluster has this number of nodes")
    use.add_argument("--forget", action="store_true", help="forget the cluster")
    use.add_argument("--source", default="", help=argparse.SUPPRESS)
    use.set_defaults(command=_use)

    stop = commands.add_parser("stop", help="stop all nodes of a cluster")
    _add_access(stop, "node")
    stop.set_defaults(command=_stop)


def _add_node(commands: Any) -> None:
    """Add the command that runs one node, for supervisors."""
    node = commands.add_parser("node", help="run one node, until Ctrl-C")
    add = node.add_argument
    add("--host", help="address to listen on (default 127.0.0.1; MR_HOST)")
    add("--port", type=int, help="port to listen on (default: a free one; MR_PORT)")
    add(
        "--join",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="join the ring of this node",
    )
    add(
        "--found",
        action="store_true",
        help="start a new ring if none of the --join nodes is in one",
    )
    add("--slots", type=int, help="number of worker processes (MR_SLOTS)")
    add("--data-folder", type=Path, help="folder for data (MR_DATA_FOLDER)")
    add(
        "--history-jobs-max",
        type=int,
        metavar="N",
        help="number of past jobs to remember (MR_HISTORY_JOBS_MAX)",
    )
    add(
        "--history-days-max",
        type=float,
        metavar="DAYS",
        help="days to remember past jobs (MR_HISTORY_DAYS_MAX)",
    )
    add(
        "--metrics-address",
        metavar="HOST:PORT",
        help="serve /metrics and /health at this address, or port of loopback (MR_METRICS_ADDRESS)",
    )
    _add_certs(node, "node")
    add("--ready-fd", type=int, help=argparse.SUPPRESS)
    add("--lifeline", action="store_true", help=argparse.SUPPRESS)
    node.set_defaults(command=_node)


def _add_dashboard(commands: Any) -> None:
    command = commands.add_parser("dashboard", help="open a page about jobs and the ring")
    _add_access(command)
    command.add_argument(
        "--port", type=int, default=0, help="port of the page (default: a free one)"
    )
    command.add_argument(
        "--host-name",
        action="append",
        default=[],
        metavar="NAME",
        help="host name or full address of the page behind a proxy",
    )
    command.add_argument("--no-browser", action="store_true", help="only print the link")
    command.set_defaults(command=_dashboard)


def _add_results(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add(
        "--top",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="only the N results with the largest values",
    )
    add("--json", action="store_true", help="print one [key, value] on each line")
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
        help="format of these files (default jsonl); csv.gz and others are compressed",
    )
    add(
        "--by",
        action=StoreOnce,
        metavar="FUNCTION",
        help="function that names the file for each key; str: one file for each key",
    )


def _add_job(command: argparse.ArgumentParser) -> None:
    """Add the argument that names a job, and the flags that name its cluster."""
    command.add_argument(
        "job", metavar="JOB", help="id of the job, or the beginning of it (see map-reduce jobs)"
    )
    _add_access(command)


def _add_access(command: argparse.ArgumentParser, whose: str = "client") -> None:
    """Add the flags that name a cluster and the credentials for it."""
    command.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="any node of the cluster (default: found automatically)",
    )
    _add_certs(command, whose)


def _add_certs(command: argparse.ArgumentParser, whose: str) -> None:
    command.add_argument(
        "--certs",
        type=Path,
        dest="certs_folder",
        metavar="FOLDER",
        help=f"folder with certificates of a {whose} (MR_CERTS_FOLDER)",
    )


# Each command imports its modules when it runs, so `map-reduce --help` is quick.


def _node(options: argparse.Namespace) -> int:

    let_node_be_second()  # before further imports, whose memory both processes would use
    from map_reduce.messages.identifiers import Address
    from map_reduce.server.configs import ClusterConfig, NodeConfig
    from map_reduce.server.serve import serve

    names = (
        *("host", "port", "certs_folder", "slots", "data_folder"),
        *("history_jobs_max", "history_days_max", "metrics_address"),
    )
    given = {n: getattr(options, n) for n in names if getattr(options, n) is not None}
    serve(
        ClusterConfig.from_environment(),
        dataclasses.replace(NodeConfig.from_environment(), **given),
        [Address.parse(text) for text in options.join],
        found=options.found,
        ready_fd=options.ready_fd,
        lifeline=options.lifeline,
    )
    return 0


def _cluster(options: argparse.Namespace) -> int:
    from map_reduce.session.local_cluster import run_detached, run_in_foreground

    if options.nodes < 1:
        raise ConfigError(f"--nodes is {options.nodes}; a ring has at least one")
    if not 0 <= options.port <= (65536 - options.nodes if options.port else 0):
        raise ConfigError(f"--port {options.port} is too high for {options.nodes} ports")
    if not options.detach:
        let_node_be_second()
    run = run_detached if options.detach else run_in_foreground
    return run(options.nodes, options.port, options.slots)


def _status(options: argparse.Namespace) -> int:
    from map_reduce.client.status import cluster_status, status_json, status_text

    status = cluster_status(options.address, options.certs_folder)
    print(status_json(status) if options.json else status_text(status))
    return 0


def _jobs(options: argparse.Namespace) -> int:
    from map_reduce.client.history import jobs_text

    text = jobs_text(
        options.address,
        options.certs_folder,
        as_json=options.json,
        everything=options.all,
        scripts=options.scripts,
    )
    print(text)
    return 0


def _show(options: argparse.Namespace) -> int:
    from map_reduce.client.history import job_record

    record = job_record(options.address, options.certs_folder, options.job)
    print(json.dumps(record.as_dict(), indent=1) if options.json else record)
    return 0


def _logs(options: argparse.Namespace) -> int:
    from map_reduce.client.history import print_logs

    print_logs(options.address, options.certs_folder, options.job, follow=options.follow)
    return 0


def _replay(options: argparse.Namespace) -> int:
    from map_reduce.client.history import again, chosen, job_record, kept_functions, print_error

    record = job_record(options.address, options.certs_folder, options.job)
    call = chosen(record.failed_calls, options.record)
    functions = kept_functions(record.id, alone=True)
    print(f"map-reduce: replaying {call.where}", file=sys.stderr)
    try:
        result = again(call, *functions, pdb=options.pdb)
    except Exception as error:  # noqa: BLE001  the user's function can raise anything
        print_error(error)
        return EXIT_FAILED
    if not options.pdb or result is not None:
        print(f"it gives {result!r}")
    return 0


def _cancel(options: argparse.Namespace) -> int:
    from map_reduce.client.commands import cancel

    print(cancel(options.address, options.certs_folder, options.job))
    return 0


def _release(options: argparse.Namespace) -> int:
    from map_reduce.client.commands import release

    print(release(options.address, options.certs_folder, options.job))
    return 0


def _fetch(options: argparse.Namespace) -> int:
    from map_reduce.client.commands import give_results, kept, load_function, prepare_output

    prepare_output(options.output, options.format, options.top, options.by)
    by = load_function(options.by, "by") if options.by is not None else None
    how = {"as_json": options.json, "top": options.top, "by": by}
    with kept(options.address, options.certs_folder, options.job) as job:
        give_results(job, options.output, options.format, **how)
    return 0


def _ring(options: argparse.Namespace) -> int:
    from map_reduce.client.health import accept, ring

    where = options.address, options.certs_folder
    if options.accept:
        print(accept(*where))
        return 0
    text, status = ring(*where, as_json=options.json, wait_s=options.wait, nodes=options.nodes)
    print(text)
    return status


def _run(options: argparse.Namespace) -> int:
    if options.on is not None:
        if options.address is not None:
            raise ConfigError(
                "--on and --address both say where to run the job; use only one of them"
            )
        options.address = options.on
    if options.mapper or options.combiner or options.reducer:
        from map_reduce.mrjob.runner import run_commands

        run_commands(options)
        return 0
    if missing := [f"--{role}" for role in ("map", "reduce") if getattr(options, role) is None]:
        raise ConfigError(
            f"add {' and '.join(missing)}: a function, or a ready-made one such as words and "
            "count; for shell commands use --mapper and --reducer"
        )
    from map_reduce.client.commands import (
        give_results,
        load_functions,
        plain_warnings,
        prepare_output,
        write_beginning,
        write_next_steps,
    )
    from map_reduce.client.inputs import FLAGS_OF_INPUTS, files_of
    from map_reduce.client.server_interface import ServerInterface
    from map_reduce.job import Options
    from map_reduce.session.cluster import flags_for

    asked = Options(
        on_bad_record=options.on_bad_record,
        timeout_s=options.task_timeout,
        memory_mb_max=options.memory,
        backups=False if options.no_backups else None,
        profile=options.profile,
    )
    asked_of_results: dict[str, Any] = {"sort": options.sort}
    named = {role: getattr(options, role) for role in ("map", "reduce", "combine")}
    named |= {"sort-values": options.sort_values, "by": options.by}
    functions: dict[str, Any] = load_functions({role: text for role, text in named.items() if text})
    if options.sort_values is not None:
        asked_of_results["sort_values"] = functions.pop("sort-values", True)
    prepare_output(options.output, options.format, options.top, options.by)
    given = {"as_json": options.json, "top": options.top, "by": functions.pop("by", None)}
    form = split_format(options.format or "jsonl")[0]
    if options.output is not None and form in BY_TASKS and given["by"] is None:
        asked_of_results["save_as"] = options.format or "jsonl"
    with (
        plain_warnings(),
        ServerInterface(options.address, certs=options.certs_folder) as server,
    ):
        paths = ("/dev/stdin" if path == "-" else path for path in options.files)
        how = {name: getattr(options, name) for name in FLAGS_OF_INPUTS}
        files = files_of(options.input_format, paths, options.encoding, how)
        job = server.startup(files, **functions, **asked_of_results, options=asked)
        if options.dashboard:
            print(
                f"map-reduce: watch the job at {server.dashboard()}/job/{job.id}", file=sys.stderr
            )
        flags = "" if server.is_embedded else flags_for(options.address, options.certs_folder)
        if not server.is_embedded:
            write_beginning(job, flags, sys.stderr)
        try:
            give_results(job, options.output, options.format, **given)
        except (MapError, ReduceError) as error:
            print(f"map-reduce: {error}", file=sys.stderr)
            if asked.on_bad_record == "fail":
                write_next_steps(job, flags, sys.stderr)
            return EXIT_FAILED
        if options.profile:
            print(job.explain(), file=sys.stderr)
    return 0


def _ping(options: argparse.Namespace) -> int:
    from map_reduce.client.health import ping

    text, status = ping(
        options.address, options.certs_folder, as_json=options.json, alive=options.alive
    )
    print(text)
    return status


def _doctor(options: argparse.Namespace) -> int:
    from map_reduce.client.health import doctor

    text, status = doctor(options.address, options.certs_folder)
    print(text)
    return status


def _use(options: argparse.Namespace) -> int:
    from map_reduce.client.commands import forget, use

    if options.forget:
        print(forget(options.source))
    elif not options.addresses:
        raise ConfigError("name the addresses of some nodes, or --forget")
    else:
        print(use(options.addresses, options.certs_folder, options.nodes, options.source))
    return 0


def _stop(options: argparse.Namespace) -> int:
    from map_reduce.client.status import stop_cluster

    print(stop_cluster(options.address, options.certs_folder))
    return 0


def _dashboard(options: argparse.Namespace) -> int:
    from map_reduce.client.page import serve

    return serve(
        options.address,
        options.certs_folder,
        options.port,
        options.host_name,
        browser=not options.no_browser,
    )


# ------------------------------------------------------------------ the log


LEVEL_VARIABLE = "MR_LOG_LEVEL"
FORMAT_VARIABLE = "MR_LOG_FORMAT"

TEXT = "%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s"


class JsonFormatter(logging.Formatter):
    """``{"time", "process", "level", "logger", "message", "thread"[, "error"]}``, in UTC."""

    def format(self, record: logging.LogRecord) -> str:
        told = {
            "time": datetime.fromtimestamp(record.created, timezone.utc).isoformat(),
            "process": record.process,
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
            "thread": record.threadName,
        }
        if record.exc_info:
            told["error"] = self.formatException(record.exc_info)
        return json.dumps(told, ensure_ascii=False)


def set_up_logging(environ: Mapping[str, str] = os.environ) -> None:
    """Log to standard error, as ``MR_LOG_LEVEL`` and ``MR_LOG_FORMAT`` say.

    Raises:
        ConfigError: one of them has an unknown value.
    """
    level = environ.get(LEVEL_VARIABLE, "WARNING").upper()
    if not isinstance(logging.getLevelName(level), int):
        raise ConfigError(
            f"{LEVEL_VARIABLE}={level!r} is not a log level; use DEBUG, INFO, WARNING or ERROR"
        )
    form = environ.get(FORMAT_VARIABLE, "text").lower()
    if form not in ("text", "json"):
        raise ConfigError(f"{FORMAT_VARIABLE}={form!r} is not a log format; use text or json")
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if form == "json" else logging.Formatter(TEXT))
    logging.basicConfig(level=level, handlers=[handler])


# ------------------------------------------------------------------ process 1


HANDED_ON = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT),
    *(signal.SIGUSR1, signal.SIGUSR2),
)


def let_node_be_second() -> None:
    """If this is process 1, return in a child of it; otherwise return at once."""
    if os.getpid() != 1:
        return
    sys.stdout.flush()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*HANDED_ON, signal.SIGCHLD})
    node = os.fork()
    if node:
        os._exit(_wait_for(node))
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _wait_for(node: int) -> int:
    """Return the node's exit status, as a shell shows it; reap other processes meanwhile."""
    while True:
        number = signal.sigwait({*HANDED_ON, signal.SIGCHLD})
        if number != signal.SIGCHLD:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node, number)
            continue
        with contextlib.suppress(ChildProcessError):  # no ended child is left
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == node:
                    status = os.waitstatus_to_exitcode(ended[1])
                    return status if status >= 0 else 128 - status


# ------------------------------------------------------------------ certificates


NODE_DAYS = 365
DUE_DAYS = 30
"""Days before its end when a certificate is due for renewal; nodes begin to warn later."""

NETWORK_HOSTS_MAX = 256
"""With this many addresses a certificate has about 4 kB, and each handshake sends it."""


def add_certs_command(commands: Any) -> None:
    """Add the command to the main parser's subparsers."""
    certs = commands.add_parser("certs", help="make and show certificates")
    actions = certs.add_subparsers(metavar="ACTION", required=True)

    init = actions.add_parser("init", help="make the authority of a cluster")
    init.set_defaults(command=_make_authority)

    issue = actions.add_parser("issue", help="make the certificates of a node or a client")
    issue.add_argument("name", nargs="?", metavar="NODE", help="name of the node")
    issue.add_argument(
        "--client",
        action=StoreOnce,
        metavar="NAME",
        help="make the certificates of a client instead",
    )
    issue.add_argument(
        "--host", action="append", default=[], help="address or name of the node; can be repeated"
    )
    issue.add_argument(
        "--network",
        action="append",
        default=[],
        metavar="A.B.C.D/N",
        help=f"all addresses of a network (at most {NETWORK_HOSTS_MAX})",
    )
    issue.add_argument("--renew", action="store_true", help="replace the existing ones")
    issue.set_defaults(command=_issue_certs)

    renew = actions.add_parser(
        "renew", help="renew all certificates that expire soon or have expired"
    )
    renew.add_argument(
        "--within",
        type=float,
        default=DUE_DAYS,
        metavar="DAYS",
        help=f"renew all that expire within this number of days (default {DUE_DAYS})",
    )
    renew.set_defaults(command=_renew_certs)
    for action in (issue, renew):
        action.add_argument(
            "--days",
            type=int,
            default=NODE_DAYS,
            help=f"days that the certificates are valid (default {NODE_DAYS})",
        )

    roll = actions.add_parser("roll-over", help="replace the authority in two steps")
    roll.add_argument("--finish", action="store_true", help="stop trusting the old authority")
    roll.set_defaults(command=_roll_certs_over)

    show = actions.add_parser(
        "show", help="show the certificates in a folder, and when they expire"
    )
    show.set_defaults(command=_show_certs)

    for action in (init, issue, renew, roll, show):
        action.add_argument(
            "--folder",
            type=Path,
            help="folder for certificates (default: map-reduce/certs in the configuration folder)",
        )


def _certs_folder(options: argparse.Namespace) -> Path:
    given: Path | None = options.folder
    config = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return given or Path(config) / "map-reduce" / "certs"


def _make_authority(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import AUTHORITY_KEY_NAME, make_authority

    folder = _certs_folder(options)
    make_authority(folder)
    print(
        f"created an authority in {folder}; everyone who can read {AUTHORITY_KEY_NAME} there can "
        "add nodes"
    )
    print("next, for each node: map-reduce certs issue NODE --host ADDRESS")
    return 0


def _issue_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import issue_to
    from map_reduce.transport.wire import Role

    if bool(options.name) == bool(options.client):
        raise ConfigError("name either a NODE, or a client with --client NAME")
    if options.days < 1:
        raise ConfigError(f"--days is {options.days}; it must be at least 1")
    role = Role.CLIENT if options.client else Role.NODE
    hosts = [*options.host, *hosts_of(options.network)]
    if role is Role.CLIENT and hosts:
        raise ConfigError("--host and --network are for nodes; a client has no address")
    target = issue_to(
        _certs_folder(options),
        options.client or options.name,
        role,
        hosts,
        options.days,
        renew=options.renew,
    )
    print(
        f"copy {target} to the machine that uses it, and name the folder there with "
        "MR_CERTS_FOLDER or --certs"
    )
    return 0


def _renew_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import renew_due

    if options.days < 1:
        raise ConfigError(f"--days is {options.days}; it must be at least 1")
    for target in renew_due(_certs_folder(options), options.within, options.days):
        print(f"renewed; copy it to the machine that uses it: {target}")
    return 0


def hosts_of(networks: Sequence[str]) -> list[str]:
    """Return all addresses of some networks. Raises ConfigError if one is invalid, or they are too
    many."""
    found: list[str] = []
    for text in networks:
        try:
            network = ipaddress.ip_network(text)
        except ValueError as error:
            raise ConfigError(f"--network {text} is not a network: {error}") from error
        if len(found) + network.num_addresses > NETWORK_HOSTS_MAX:
            raise ConfigError(
                f"--network {text}: a certificate names at most {NETWORK_HOSTS_MAX} addresses, "
                "because it is sent at every handshake; use a smaller network, or issue a "
                "certificate for each node"
            )
        found += map(str, network.hosts())
    return found


def _roll_certs_over(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import finish_roll_over, not_renewed, roll_over

    folder = _certs_folder(options)
    told = finish_roll_over(folder) if options.finish else roll_over(folder)
    if options.finish:
        print("only the new authority is trusted; copy authorities.pem to every machine:")
    else:
        print("both authorities are trusted. Copy authorities.pem to every machine; then renew")
        print("and copy every certificate (map-reduce certs issue NAME --renew); finally run")
        print("map-reduce certs roll-over --finish:")
    for member in told:
        print(f"  {member}")
    if options.finish and (late := not_renewed(folder)):
        print("these have certificates of the old authority, which no machine accepts any longer.")
        print("Renew them, and copy them again:")
        where = shlex.quote(str(folder))
        for member in late:
            print(f"  map-reduce certs issue {member.name} --renew --folder {where}")
    return 0


def _show_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.credentials import describe

    named = os.environ.get("MR_CERTS_FOLDER")
    folder = options.folder or (Path(named) if named else _certs_folder(options))
    print(describe(folder))
    return 0
