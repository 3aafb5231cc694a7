"""The commands that read the job history: ``jobs``, ``show``, ``logs`` and ``replay``."""

from __future__ import annotations

import argparse
import json
import sys

from map_reduce.cli.exit_status import EXIT_FAILED
from map_reduce.client.cluster.health import check_health
from map_reduce.client.history.listing import format_job_list
from map_reduce.client.history.logs import print_logs
from map_reduce.client.history.records import find_job_record
from map_reduce.client.history.replay import (
    load_stored_functions,
    print_user_traceback,
    replay_call,
    select_call,
)
from map_reduce.session.cluster import Session


def list_jobs(options: argparse.Namespace) -> int:
    """Print the running and past jobs."""
    text = format_job_list(
        options.address,
        options.certs_folder,
        as_json=options.json,
        everything=options.all,
        scripts=options.scripts,
    )
    print(text)
    return 0


def show_job(options: argparse.Namespace) -> int:
    """Print the cluster's problems, followed by a job's full report."""

    def print_problems(session: Session) -> None:
        if not options.json and not (health := check_health(session)).healthy:
            print(health, end="\n\n", flush=True)

    record = find_job_record(options.address, options.certs_folder, options.job, print_problems)
    print(json.dumps(record.as_dict(), indent=1) if options.json else record)
    return 0


def show_logs(options: argparse.Namespace) -> int:
    """Print the output that a job's functions wrote."""
    print_logs(options.address, options.certs_folder, options.job, follow=options.follow)
    return 0


def replay_failure(options: argparse.Namespace) -> int:
    """Call a job's function again with a record on which it failed."""
    record = find_job_record(options.address, options.certs_folder, options.job)
    call = select_call(record.failed_calls, options.record)
    functions = load_stored_functions(record.id, alone=True)
    print(f"map-reduce: replaying {call.where}", file=sys.stderr)
    try:
        result = replay_call(call, *functions, pdb=options.pdb)
    except Exception as error:  # noqa: BLE001
        # The user's function can raise any exception.
        print_user_traceback(error)
        return EXIT_FAILED
    if not options.pdb or result is not None:
        print(f"the call returned {result!r}")
    return 0
