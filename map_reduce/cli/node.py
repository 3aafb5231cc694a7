"""The command ``map-reduce node``."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os

from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import WORKER_MEMORY_MB_MIN, ClusterConfig, NodeConfig
from map_reduce.server.serve import serve
from map_reduce.system.machine import NODE_MEMORY_VARIABLE
from map_reduce.util import hints


def run_node(options: argparse.Namespace) -> int:
    """Run one node until it is stopped. Flags override the settings from the environment."""
    names = (
        *("host", "port", "certs_folder", "slots", "data_folder"),
        *("history_jobs_max", "history_days_max", "metrics_address"),
    )
    overrides = {name: value for name in names if (value := getattr(options, name)) is not None}
    with contextlib.ExitStack() as undo:
        if hints.current_cluster_origin() == "embedded":
            # Neither `up` nor `cluster` started this node.
            os.environ[hints.ORIGIN_VARIABLE] = "manual"
            # Restore the environment afterwards, because the calling process might continue.
            undo.callback(os.environ.pop, hints.ORIGIN_VARIABLE)
        if options.memory is not None:
            if options.memory < WORKER_MEMORY_MB_MIN:
                raise ConfigError(
                    f"--memory must be at least {WORKER_MEMORY_MB_MIN} MiB, got {options.memory}"
                )
            os.environ[NODE_MEMORY_VARIABLE] = f"{os.getpid()} {options.memory}"
            undo.callback(os.environ.pop, NODE_MEMORY_VARIABLE)
        show_output = None
        if options.show_output:
            # This is imported lazily, because most nodes do not show their workers' output.
            from map_reduce.client.reporting.task_output import LiveOutput

            show_output = LiveOutput(None).show
        serve(
            ClusterConfig.from_environment(),
            dataclasses.replace(NodeConfig.from_environment(), **overrides),
            [Address.parse(text) for text in options.join],
            found=options.found,
            ready_fd=options.ready_fd,
            lifeline=options.lifeline,
            show_output=show_output,
        )
    return 0
