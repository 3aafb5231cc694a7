"""Start and stop a ring of node processes with the command line, as a user does."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Iterator, Mapping

from lib import measure

NODES = 3


def command(env: Mapping[str, str], *arguments: str) -> str:
    # Imported here, so that it does not count for contenders that start no ring.
    from map_reduce.session.node_process import program_command

    return measure.run([*program_command(), *arguments], env, timeout_s=60)


@contextlib.contextmanager
def running_ring(env: Mapping[str, str], nodes: int = NODES, *options: str) -> Iterator[None]:
    """Run a ring; clients with the same ``env`` find it, because that names the cluster file."""
    command(env, "cluster", "--nodes", str(nodes), "--detach", *options)
    pids = node_pids(env)
    try:
        if len(pids) != nodes:
            raise RuntimeError(f"asked for {nodes} nodes, and status shows {len(pids)}")
        yield
    finally:
        try:
            command(env, "stop")
        except RuntimeError:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            raise


def node_pids(env: Mapping[str, str]) -> list[int]:
    status = json.loads(command(env, "status", "--json"))
    return [node["pid"] for node in status["nodes"]]
