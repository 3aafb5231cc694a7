"""The command ``map-reduce run``."""

from __future__ import annotations

import argparse
import sys
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from map_reduce.calls import Retry
from map_reduce.cli.exit_status import EXIT_FAILED
from map_reduce.cli.functions import load_exception
from map_reduce.cli.output import (
    SKIP_HINT,
    Printer,
    check_bad_records_file,
    choose_save_options,
    choose_style,
    prepare_output,
    save_output,
    use_plain_warnings,
    write_job_started,
    write_next_steps,
    write_summary,
)
from map_reduce.cli.query import Query
from map_reduce.cli.run_input import apply_detected_decimal_mark, choose_input, load_query
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import equal_job_policy
from map_reduce.client.results.destinations import find_named_format
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import BadKeyError, ConfigError, MapError, ReduceError
from map_reduce.job import Cache, Options
from map_reduce.session.cluster import format_cluster_flags
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers.formats import look_up_format

if TYPE_CHECKING:
    from map_reduce.client.pipeline.handle import PipelineHandle
    from map_reduce.client.pipeline.pipeline import Pipeline


def run_job(options: argparse.Namespace) -> int:
    """Run a job over files, and print or save its results."""
    if options.on is not None:
        if options.address is not None:
            raise ConfigError(
                "--on and --address both select where the job runs; use only one of them"
            )
        options.address = options.on
    cache = _cache_from_flags(options)
    if options.bad_records is not None and options.on_bad_record == "fail":
        raise ConfigError(
            "--bad-records saves skipped records, but skipping is not enabled; add "
            "--on-bad-record skip, or a limit such as skip:1%"
        )
    check_bad_records_file(options.bad_records)
    if options.mapper or options.combiner or options.reducer:
        if cache is not None:
            raise ConfigError(
                "the cache cannot see what a shell command depends on, so it does not work with "
                "--mapper, --combiner and --reducer; remove the cache flags, or use --map"
            )
        if options.seed is not None:
            raise ConfigError("--seed has no effect on shell commands; remove it, or use --map")
        if _has_call_limits(options):
            raise ConfigError(
                "a shell command gets all records of a task, so --concurrency, --rate, "
                "--calls-max, --retry and --retry-on do not work with it; remove them, or use --map"
            )
        # This is imported lazily, because few runs need it.
        from map_reduce.mrjob.streaming import run_commands

        run_commands(options)
        return 0
    query = load_query(options)
    _check_query_flags(options, query)
    if options.output is not None and not options.format:
        saving = choose_save_options(options)
        options.format = find_named_format(options.output, None, saving) or None
    if options.write_header:
        options.format = options.format or "csv"
    prepare_output(options)
    printer = Printer(
        choose_style(options),
        query.layout,
        options.top,
        options.head,
        query.has_several_reducers,
        query.notation,
    )
    limits = {
        "concurrency": options.concurrency,
        "rate": options.rate,
        "retry": _retry_from_flags(options),
        "calls_max": options.calls_max,
    }
    job_options = Options(
        on_bad_record=options.on_bad_record,
        timeout_s=options.task_timeout,
        memory_mb_max=options.memory,
        workers_per_node=options.workers_per_node,
        gpus_per_worker=options.gpus_per_worker or 0,
        on_package_mismatch=options.on_package_mismatch or "warn",
        backups=False if options.no_backups else None,
        profile=options.profile,
        seed=options.seed,
        cache=cache or False,
        **(limits if query.is_plain_job else {}),
    )
    with (
        use_plain_warnings(),
        equal_job_policy(wait=True),
        ServerInterface(options.address, certs=options.certs_folder) as server,
    ):
        server._session.can_pass_options = False
        files = choose_input(options, query)
        if query.is_plain_job:
            job = _start_job(server, files, query, options, job_options)
            return _wait_and_output_results(server, job, query, printer, options)
        # This is imported lazily, because plain jobs do not need pipelines.
        from map_reduce.client.pipeline.sources import ReadOnce

        is_paid = _has_call_limits(options)
        query = apply_detected_decimal_mark(server._session, options, query, files, is_paid=is_paid)
        printer = replace(printer, notation=query.notation)
        source: Any = ReadOnce(files)
        results = query.apply(server.read(source, options=job_options), limits)
        if _is_preview(options, query):
            return _preview(results, query, printer, options)
        with _start_pipeline(results, query, options) as handle:
            return _wait_and_output_results(server, handle, query, printer, options)


def _is_preview(options: argparse.Namespace, query: Query) -> bool:
    """Return whether the query can run as a preview, which reads only the start of the input.

    Bad records, a profile and the dashboard all require a full job.
    """
    wants_report = options.bad_records or options.profile or options.dashboard
    return options.head is not None and not (query.needs_all_input or wants_report)


def _check_query_flags(options: argparse.Namespace, query: Query) -> None:
    if options.head is not None and options.head < 1:
        raise ConfigError(f"--head must be at least 1, got {options.head}")
    if options.head is not None and options.output is not None:
        raise ConfigError(
            "--head prints results; to write them to a file, use > FILE, not --output"
        )
    if options.partition_by and query.has_job_style_results:
        raise ConfigError("--partition-by needs named columns; use --key instead of --map")
    if (options.rows_per_file or options.bytes_per_file) and query.has_job_style_results:
        raise ConfigError(
            "--rows-per-file and --bytes-per-file need named columns; use --key instead of --map"
        )
    if _has_call_limits(options) and not (options.map or options.where):
        raise ConfigError(
            "--concurrency, --rate, --calls-max, --retry and --retry-on apply only to calls of "
            "--map or --where; remove them"
        )
    for flag, value in (("--by", options.by), ("--sort-values", options.sort_values)):
        if value is not None and not query.is_plain_job:
            raise ConfigError(
                f"{flag} needs --reduce and a function that gives pairs, such as --map 'fields(7)' "
                "or --map 'lambda n, line: [(line, 1)]', without --where and --total; "
                f"use these, or remove {flag}"
            )


def _has_call_limits(options: argparse.Namespace) -> bool:
    limits = options.concurrency, options.rate, options.calls_max, options.retry, options.retry_on
    return any(limit is not None for limit in limits)


def _start_job(
    server: ServerInterface,
    files: Any,
    query: Query,
    options: argparse.Namespace,
    job_options: Options,
) -> JobHandle:
    functions = query.functions
    format = options.format or "jsonl"
    # The results of a sorted job pass through another step before they are saved.
    tasks_save = options.output is not None and options.by is None and not options.sort
    return server.startup(
        files,
        functions["map"],
        functions["reduce"],
        functions.get("combine"),
        options=job_options,
        sort=options.sort,
        sort_values=functions.get("sort-values", options.sort_values is not None),
        save_as=format if tasks_save and look_up_format(format).encoders else "",
    )


def _start_pairs(results: Pipeline[Any], options: argparse.Namespace) -> PipelineHandle[Any]:
    """Start a pipeline whose results are printed, or saved like those of a job."""
    if options.output is None:
        return results.start()
    return results._start_as_job(options.format or "jsonl")


def _start_pipeline(
    results: Pipeline[Any], query: Query, options: argparse.Namespace
) -> AbstractContextManager[PipelineHandle[Any]]:
    if options.output is None or query.has_job_style_results:
        return nullcontext(_start_pairs(results, options))
    format = options.format or "jsonl"
    convert = query.layout.to_row if options.partition_by else query.layout.converter(format)
    saving = choose_save_options(options)
    schema = _find_columns(results, query) if look_up_format(format).kind != "text" else UNKNOWN
    return results.map(convert)._start_save_run(
        options.output, format, saving, options.write_header, schema=schema
    )


def _find_columns(results: Pipeline[Any], query: Query) -> Schema:
    """Return the output schema: the columns that the flags name, or else the input's columns."""
    from map_reduce.client.pipeline.planning.known_columns import find_schema

    if query.layout.value_names is None and query.layout.names == ("line",):
        return find_schema(results._step)
    return Schema(tuple(map(Column, query.layout.header())))


def _preview(
    results: Pipeline[Any], query: Query, printer: Printer, options: argparse.Namespace
) -> int:
    try:
        first = results.take(options.head)
    except (MapError, ReduceError) as error:
        print(f"map-reduce: {error}", *query.expression_errors.values(), sep="\n", file=sys.stderr)
        if options.on_bad_record == "fail":
            print(SKIP_HINT, file=sys.stderr)
        return EXIT_FAILED
    printer.print(first)
    return 0


def _wait_and_output_results(
    server: ServerInterface,
    job: JobHandle | PipelineHandle[Any],
    query: Query,
    printer: Printer,
    options: argparse.Namespace,
) -> int:
    """Wait for a job, print or save its results, and return the exit status."""
    if options.dashboard:
        print(f"map-reduce: watch the job at {server.dashboard()}/job/{job.id}", file=sys.stderr)
    flags = (
        "" if server.is_embedded else format_cluster_flags(options.address, options.certs_folder)
    )
    if not server.is_embedded:
        write_job_started(job, flags, sys.stderr)
    try:
        # Save the bad records first, because `| head` can terminate the command while it prints.
        if options.bad_records is not None:
            job.save_bad_records(options.bad_records)
        output = job
        if options.sort and query.is_plain_job:
            output = _sort_by_value(server, job, query, options)
        if options.output is None:
            results = iter(output.stream())
            first = list(islice(results, 1))
            printer.print(chain(first or query.results_for_empty_input(), results))
        else:
            save_output(output, options, query.functions.get("by"))
    except (MapError, ReduceError) as error:
        print(f"map-reduce: {error}", *query.expression_errors.values(), sep="\n", file=sys.stderr)
        if options.on_bad_record == "fail":
            write_next_steps(job, flags, sys.stderr)
        return EXIT_FAILED
    write_summary(job, sys.stderr)
    if options.profile:
        print(job.explain(), file=sys.stderr)
    if options.head is not None:
        # The remaining results were not read, so the job must be released explicitly.
        job.release()
    return 0


def _sort_by_value(
    server: ServerInterface,
    job: JobHandle | PipelineHandle[Any],
    query: Query,
    options: argparse.Namespace,
) -> JobHandle | PipelineHandle[Any]:
    """Return a job's results with numerals in the order of their values. A job sorts them as text.

    Raises:
        BadKeyError: that changes the order, but ``--by`` needs the job itself.
    """
    job.wait()
    pairs = server.read(job)
    if options.by is None:
        return _start_pairs(query.sort(pairs), options)
    try:
        pairs.sort(0).start().wait()
    except BadKeyError as error:
        raise BadKeyError(
            "--sort with --by would order the map function's numerals as text, with 10 before 2. "
            "Return numbers as the keys, or omit --sort"
        ) from error
    return job


def _retry_from_flags(options: argparse.Namespace) -> Retry | int | None:
    attempts: int | None = options.retry
    if not options.retry_on:
        return attempts
    errors = tuple(map(load_exception, options.retry_on))
    return Retry(on=errors) if attempts is None else Retry(attempts, errors)


def _cache_from_flags(options: argparse.Namespace) -> Cache | None:
    files = options.depends_on or ()
    codes = options.cache_take_over or ()
    per_item = options.cache_per_item
    if options.cache or per_item or files or codes or options.cache_version is not None:
        return Cache(files=files, version=options.cache_version, take_over=codes, per_item=per_item)
    return None
