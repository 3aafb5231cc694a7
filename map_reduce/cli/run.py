"""Carry out what the command line asks for, besides showing what a cluster does.

Cancel a job, release it, or fetch its results; print results as lines or save them in files, with
the job's counters and skipped records; store which cluster this machine uses, or forget it; load
the functions that a command line names.
"""

from __future__ import annotations

import argparse
import sys
from typing import Any

from map_reduce.cli.flags import EXIT_FAILED, add_access, add_results
from map_reduce.errors import (
    ConfigError,
    MapError,
    ReduceError,
)
from map_reduce.files import INPUT_FORMATS
from map_reduce.util.arguments import StoreOnce
from map_reduce.writers.text import BY_TASKS, split_format


def add_run(commands: Any) -> None:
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
    add_access(run)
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
    add_results(run)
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


def _run(options: argparse.Namespace) -> int:
    if options.on is not None:
        if options.address is not None:
            raise ConfigError(
                "--on and --address both say where to run the job; use only one of them"
            )
        options.address = options.on
    if options.mapper or options.combiner or options.reducer:
        from map_reduce.mrjob.streaming import run_commands

        run_commands(options)
        return 0
    if missing := [f"--{role}" for role in ("map", "reduce") if getattr(options, role) is None]:
        raise ConfigError(
            f"add {' and '.join(missing)}: a function, or a ready-made one such as words and "
            "count; for shell commands use --mapper and --reducer"
        )
    from map_reduce.cli.functions import load_functions
    from map_reduce.cli.output import (
        give_results,
        plain_warnings,
        prepare_output,
        write_beginning,
        write_next_steps,
    )
    from map_reduce.client.inputs.flags import FLAGS_OF_INPUTS, files_of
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
