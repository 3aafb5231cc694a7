"""The command ``map-reduce run``."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from map_reduce.calls import Retry
from map_reduce.cli.exit_status import EXIT_FAILED
from map_reduce.cli.functions import load_exception, load_functions
from map_reduce.cli.output import (
    check_bad_records_file,
    deliver_results,
    plain_warnings,
    prepare_output,
    write_job_started,
    write_next_steps,
)
from map_reduce.client.inputs.flags import INPUT_FLAGS
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError, MapError, ReduceError
from map_reduce.job import Cache, Options
from map_reduce.session.cluster import flags_for
from map_reduce.writers.formats import TASK_FORMATS, split_format


def run_job(options: argparse.Namespace) -> int:
    """Run a job over files, and print or save its results."""
    if options.on is not None:
        if options.address is not None:
            raise ConfigError(
                "--on and --address both say where to run the job; use only one of them"
            )
        options.address = options.on
    cache = _cache_from_flags(options)
    if options.bad_records is not None and options.on_bad_record == "fail":
        raise ConfigError(
            "--bad-records saves the records that are left out, so allow some: add "
            "--on-bad-record skip, or a limit such as skip:1%"
        )
    check_bad_records_file(options.bad_records)
    if options.mapper or options.combiner or options.reducer:
        if cache is not None:
            raise ConfigError(
                "the cache cannot see what a shell command depends on, so it does not work with "
                "--mapper, --combiner and --reducer; leave out the flags of the cache, or use --map"
            )
        if (options.concurrency, options.rate, options.retry, options.retry_on) != (None,) * 4:
            raise ConfigError(
                "a shell command gets all records of a task, so --concurrency, --rate, --retry and "
                "--retry-on do not work with it; leave them out, or use --map"
            )
        from map_reduce.mrjob.streaming import run_commands  # late: few runs need it

        run_commands(options)
        return 0
    if missing := [f"--{role}" for role in ("map", "reduce") if getattr(options, role) is None]:
        raise ConfigError(
            f"add {' and '.join(missing)}: a function, or a ready-made one such as words and "
            "count; for shell commands use --mapper and --reducer"
        )
    from map_reduce.client.inputs.flags import files_from_flags

    job_options = Options(
        on_bad_record=options.on_bad_record,
        timeout_s=options.task_timeout,
        memory_mb_max=options.memory,
        workers_per_node=options.workers_per_node,
        gpus_per_worker=options.gpus_per_worker or 0,
        on_package_mismatch=options.on_package_mismatch,
        backups=False if options.no_backups else None,
        profile=options.profile,
        cache=cache or False,
        concurrency=options.concurrency,
        rate=options.rate,
        retry=_retry_from_flags(options),
    )
    result_options: dict[str, Any] = {"sort": options.sort}
    function_names = {role: getattr(options, role) for role in ("map", "reduce", "combine")}
    function_names |= {"sort-values": options.sort_values, "by": options.by}
    functions: dict[str, Any] = load_functions(
        {role: text for role, text in function_names.items() if text}
    )
    if options.sort_values is not None:
        result_options["sort_values"] = functions.pop("sort-values", True)
    if options.write_header:
        options.format = options.format or "csv"
    prepare_output(options.output, options.format, options.top, options.by, options.write_header)
    output_flags = {"as_json": options.json, "top": options.top, "by": functions.pop("by", None)}
    output_flags["header"] = options.write_header
    form = split_format(options.format or "jsonl")[0]
    if options.output is not None and form in TASK_FORMATS and output_flags["by"] is None:
        result_options["save_as"] = options.format or "jsonl"
    with (
        plain_warnings(),
        ServerInterface(options.address, certs=options.certs_folder) as server,
    ):
        paths = ("/dev/stdin" if path == "-" else path for path in options.files)
        input_flags = {name: getattr(options, name) for name in INPUT_FLAGS}
        files = files_from_flags(options.input_format, paths, options.encoding, input_flags)
        job = server.startup(files, **functions, **result_options, options=job_options)
        if options.dashboard:
            print(
                f"map-reduce: watch the job at {server.dashboard()}/job/{job.id}", file=sys.stderr
            )
        flags = "" if server.is_embedded else flags_for(options.address, options.certs_folder)
        if not server.is_embedded:
            write_job_started(job, flags, sys.stderr)
        try:
            deliver_results(job, options.output, options.format, **output_flags)
        except (MapError, ReduceError) as error:
            print(f"map-reduce: {error}", file=sys.stderr)
            if job_options.on_bad_record == "fail":
                write_next_steps(job, flags, sys.stderr)
            return EXIT_FAILED
        if options.bad_records is not None:
            job.save_bad_records(options.bad_records)
        if options.profile:
            print(job.explain(), file=sys.stderr)
    return 0


def _retry_from_flags(options: argparse.Namespace) -> Retry | int | None:
    attempts: int | None = options.retry
    if not options.retry_on:
        return attempts
    errors = tuple(map(load_exception, options.retry_on))
    return Retry(on=errors) if attempts is None else Retry(attempts, errors)


def _cache_from_flags(options: argparse.Namespace) -> Cache | None:
    if options.cache or options.depends_on or options.cache_version is not None:
        return Cache(files=options.depends_on or (), version=options.cache_version)
    return None
