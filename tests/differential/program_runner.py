"""The process that runs the programs of ``variant_runs.py`` with the small copy of the package.

It reads pickled requests from standard input, and writes a pickled response for each. Its servers
stay open between programs, because starting one takes longer than most programs run.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import traceback
import warnings
from typing import Any

from map_reduce import ServerInterface
from map_reduce.client.pipeline.planning import pruning
from map_reduce.errors import MapReduceWarning
from map_reduce.scheduling.jobs import stages

BROADCAST_BYTES_MAX = stages.BROADCAST_BYTES_MAX
PRUNE_COLUMNS = pruning.prune_columns


def open_server(workers: int) -> ServerInterface:
    if workers:
        return ServerInterface("embedded", slots=workers, quiet=True)
    return ServerInterface("inline", quiet=True)


def run_program(server: ServerInterface, program: str, broadcasts: bool, prunes: bool) -> Any:
    """Run a program, and return the value of its variable ``result``."""
    # The planner and the scheduler both run in this process.
    stages.BROADCAST_BYTES_MAX = BROADCAST_BYTES_MAX if broadcasts else -1
    pruning.prune_columns = PRUNE_COLUMNS if prunes else lambda last, *_, **__: last
    variables = {"__name__": "__main__", "server": server}
    exec(compile(program, "program.py", "exec"), variables)
    return variables["result"]


def main() -> None:
    # Nothing that the library prints can be allowed to corrupt the responses.
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    # Random programs often do what the library warns about, such as joining an empty side.
    warnings.simplefilter("ignore", MapReduceWarning)
    servers: dict[int, ServerInterface] = {}
    with responses, contextlib.ExitStack() as stack:
        while sys.stdin.buffer.peek(1):
            workers, *arguments = pickle.load(sys.stdin.buffer)
            if workers not in servers:
                servers[workers] = stack.enter_context(open_server(workers))
            try:
                response = pickle.dumps((run_program(servers[workers], *arguments), None))
            except Exception:  # noqa: BLE001
                response = pickle.dumps((None, traceback.format_exc()))
            responses.write(response)
            responses.flush()


if __name__ == "__main__":
    main()
