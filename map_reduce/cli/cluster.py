"""The commands that start and stop a whole cluster."""

from __future__ import annotations

import argparse

from map_reduce.cli.init_process import fork_if_init_process
from map_reduce.client.cluster.stop import stop_cluster
from map_reduce.errors import ConfigError
from map_reduce.session.cluster_command import run_detached, run_in_foreground


def start_cluster(options: argparse.Namespace) -> int:
    """Run a ring of nodes on this machine."""
    if options.nodes < 1:
        raise ConfigError(f"--nodes must be at least 1, got {options.nodes}")
    if not 0 <= options.port <= (65536 - options.nodes if options.port else 0):
        raise ConfigError(
            f"--port must be between 0 and {65536 - options.nodes}, got {options.port}"
        )
    if not options.detach:
        fork_if_init_process()
    run = run_detached if options.detach else run_in_foreground
    return run(options.nodes, options.port, options.slots)


def stop_nodes(options: argparse.Namespace) -> int:
    """Stop all nodes of a cluster."""
    print(stop_cluster(options.address, options.certs_folder))
    return 0
