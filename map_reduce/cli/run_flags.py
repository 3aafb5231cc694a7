"""Defines the flags of ``map-reduce run``, in the groups that ``--help`` shows."""

from __future__ import annotations

import argparse
from typing import Any

from map_reduce.cli.flags import add_cluster_flags, add_output_flags
from map_reduce.files import INPUT_FORMATS
from map_reduce.util.arguments import StoreOnce

USAGE = """\
map-reduce run FILE ... [--where TEST] [--key KEY] [--value VALUE]
                      [--map FUNCTION] [--reduce REDUCERS] [other flags]"""

EXAMPLES = """\
examples:
  map-reduce run 'logs/*' --key 7 --reduce count --top 20
  map-reduce run 'logs/*' --where 'f[9] == 500' --head 5
  map-reduce run 'logs/*' --key 7 --value 10 --reduce count,mean,p95 --table
  map-reduce run sales.csv --key city --value amount --reduce sum --csv
  map-reduce run sales.csv --where 'row["amount"] > 100' --reduce count
  map-reduce run book.txt --map jobs.py:words --reduce jobs.py:total

built-in functions:
  --map     words, lower_words, lines, matches('error'), fields(7),
            fields('city', number='amount'), groups('user=(\\w+) ms=(\\d+)')
  --reduce  count, sum, mean, median, p95 (any percentile), quantile(0.95),
            stdev, min, max, top(3), bottom(3), first, last, distinct,
            count_distinct, collect

names in Python expressions:
  line, f[1] (its first field; f[-1] is the last), NF, FNR, FILENAME,
  row["city"], num(text), and modules such as re, math, json and datetime"""


def add_run_command(commands: Any) -> argparse.ArgumentParser:
    """Add the ``run`` command with all its flags, and return its parser."""
    run: argparse.ArgumentParser = commands.add_parser(
        "run",
        help="filter, group and reduce files, and print the results",
        usage=USAGE,
        description=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    run.add_argument(
        "files", nargs="+", metavar="FILE", help="paths or glob patterns; - is standard input"
    )
    _add_functions(run.add_argument_group("what to compute").add_argument)
    _add_input(run.add_argument_group("input").add_argument)
    output = run.add_argument_group("output")
    _add_ordering_flags(output.add_argument)
    add_output_flags(output)
    _add_job_options(run.add_argument_group("bad records, limits and reports").add_argument)
    _add_call_flags(
        run.add_argument_group("rate limits and retries, such as for API calls").add_argument
    )
    _add_cache(run.add_argument_group("cache").add_argument)
    _add_shell_commands(run.add_argument_group("shell commands as functions").add_argument)
    cluster = run.add_argument_group("where to run")
    add_cluster_flags(cluster)
    cluster.add_argument(
        "--on",
        metavar="ADDRESS",
        help="run the job on Dask, Ray or Spark, such as dask://HOST:8786",
    )
    return run


def _add_functions(add: Any) -> None:
    add(
        "--where",
        action="append",
        metavar="TEST",
        help="keep only the records for which this expression is true; can be repeated",
    )
    add(
        "-g",
        "--group-by",
        "--key",
        dest="key",
        action=StoreOnce,
        metavar="KEY",
        help="what to group by: fields such as 7 or city,year, or an expression",
    )
    add("--value", action=StoreOnce, help="what to reduce: a field, or an expression")
    add(
        "--map",
        action=StoreOnce,
        metavar="FUNCTION",
        help="the map function, which produces keys and values: a built-in function, an "
        "expression, a lambda, FILE.py:NAME or MODULE:NAME",
    )
    add(
        "--reduce",
        action=StoreOnce,
        metavar="REDUCERS",
        help="a comma-separated list of built-in reducers, an expression of values, a lambda or "
        "FILE.py:NAME; without it, the records are printed in order",
    )
    add("--total", action="store_true", help="reduce the values of all keys together")
    add("--combine", action=StoreOnce, metavar="FUNCTION", help="the combiner for your reducer")
    add(
        "--sort-values",
        action=StoreOnce,
        nargs="?",
        const="",
        metavar="FUNCTION",
        help="sort each key's values before reducing, optionally by a key function",
    )


def _add_ordering_flags(add: Any) -> None:
    add("--sort", action="store_true", help="sort the results by key")
    add(
        "--head",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="print only the first N results; without --reduce, only the beginning of the files "
        "is read",
    )


def _add_input(add: Any) -> None:
    add(
        "--input-format",
        action=StoreOnce,
        choices=INPUT_FORMATS,
        help="input format: lines, table rows, JSON, multiline records, or "
        "whole files as text or bytes (default: rows if columns are named, and otherwise lines)",
    )
    add(
        "-F",
        "--separator",
        action=StoreOnce,
        metavar="TEXT",
        help=r"field separator for lines and CSV, or a record separator such as '\n\n'",
    )
    add(
        "--encoding",
        action=StoreOnce,
        help="encoding of the files (default utf-8; detected for CSV)",
    )
    add("--decimal", action=StoreOnce, metavar="SIGN", help="the decimal mark of numbers: . or ,")
    add("--sheet", action=StoreOnce, metavar="NAME", help="the sheet to read in Excel files")
    add("--array", action=StoreOnce, metavar="KEY", help="the array to read in a JSON object")
    add(
        "--members",
        action=StoreOnce,
        metavar="PATTERN",
        help="the files to read in archives, such as '*.csv'",
    )
    add(
        "--begin",
        action=StoreOnce,
        metavar="PATTERN",
        help="regular expression for the start of a record's first line, such as '>'",
    )
    add(
        "--header",
        action=StoreOnce,
        metavar="NAMES",
        help="names for the columns of CSV input, such as city,amount",
    )
    add(
        "--types",
        action=StoreOnce,
        metavar="infer|NAME=TYPE",
        help="the types of CSV columns, such as amount=decimal,day=date or infer,zip=str",
    )
    add(
        "--missing",
        action=StoreOnce,
        metavar="TEXTS",
        help="additional strings that mean a missing value in typed columns, such as N/A,-999",
    )
    add(
        "--empty-rows",
        action=StoreOnce,
        choices=("skip", "keep"),
        help="skip CSV lines that contain only separators, or keep them as empty rows",
    )
    add(
        "--skip-lines",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="skip the first N lines of each CSV file",
    )
    add(
        "--skip-last",
        action=StoreOnce,
        type=int,
        metavar="N",
        help="skip the last N rows of each CSV file or sheet, such as a total",
    )
    add(
        "--pad-rows",
        action="store_const",
        const=True,
        help="fill short CSV rows with empty cells",
    )
    add(
        "--escape",
        action=StoreOnce,
        metavar="SIGN",
        help=r"the character that escapes quotes in CSV fields: '\'",
    )
    add(
        "--quotes",
        action="store_const",
        const=True,
        help="accept quoted CSV cells whose lines look like separate rows",
    )
    add(
        "--no-quotes",
        dest="quotes",
        action="store_const",
        const=False,
        help="treat quotes in CSV as ordinary characters, as in many TSV files",
    )


def _add_job_options(add: Any) -> None:
    add(
        "--on-bad-record",
        default="fail",
        metavar="fail|skip|skip:N|skip:P%",
        help="how many bad records can be skipped (default: none)",
    )
    add("--task-timeout", type=float, metavar="S", help="timeout per record or key, in seconds")
    add("--memory", type=int, metavar="MIB", help="memory limit per worker process, in MiB")
    add("--workers-per-node", type=int, metavar="N", help="use at most N worker processes per node")
    add("--gpus-per-worker", type=int, metavar="N", help="give each worker process N GPUs")
    add(
        "--on-package-mismatch",
        choices=("warn", "fail", "ignore"),
        help="what to do if nodes lack a package or have another version (default: warn)",
    )
    add("--seed", type=int, metavar="N", help="random seed, for reproducible results")
    add("--no-backups", action="store_true", help="disable speculative execution of slow tasks")
    add("--profile", action="store_true", help="measure how much time each function takes")
    add("--dashboard", action="store_true", help="print a link to the job's dashboard page")


def _add_shell_commands(add: Any) -> None:
    for role in ("mapper", "combiner", "reducer"):
        add(
            f"--{role}",
            action=StoreOnce,
            metavar="COMMAND",
            help=f"shell command to use as the {role}",
        )
    add(
        "--many-reducers",
        action="store_true",
        help="run --reducer several times, each time with different keys",
    )


def _add_call_flags(add: Any) -> None:
    add("--concurrency", type=int, metavar="N", help="maximum number of concurrent map calls")
    add("--rate", metavar="N/TIME", help="maximum rate of map calls, such as 600/min")
    add("--calls-max", type=int, metavar="N", help="maximum number of map calls, including retries")
    add("--retry", type=int, metavar="N", help="maximum calls per record, including the first")
    add(
        "--retry-on",
        action="append",
        metavar="NAME",
        help="retry only this exception, such as OSError or urllib.error.URLError; can be repeated",
    )


def _add_cache(add: Any) -> None:
    add("--cache", action="store_true", help="cache map results, and reuse them in later runs")
    add(
        "--cache-per-item",
        action="store_true",
        help="use the cache, and also reuse each slow call's result wherever its record is; the "
        "result must depend only on the record",
    )
    add(
        "--cache-version",
        action=StoreOnce,
        metavar="V",
        help="use the cache, and ignore edits to the functions until V changes",
    )
    add(
        "--take-over",
        dest="cache_take_over",
        action="append",
        metavar="CODE",
        help="reuse the cached results of a changed function; the cache's warning shows the code "
        "to pass",
    )
    add(
        "--depends-on",
        action="append",
        metavar="FILE",
        help="use the cache, and invalidate it if this file changes; can be repeated",
    )
