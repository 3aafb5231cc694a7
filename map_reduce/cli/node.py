"""The command ``map-reduce node``."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os

from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.serve import serve
from map_reduce.util import advice


def run_node(options: argparse.Namespace) -> int:
    """Run one node until it is stopped. Flags override the settings of the environment."""
    names = (
        *("host", "port", "certs_folder", "slots", "data_folder"),
        *("history_jobs_max", "history_days_max", "metrics_address"),
    )
    overrides = {name: value for name in names if (value := getattr(options, name)) is not None}
    with contextlib.ExitStack() as undo:
        if advice.own_origin() == "embedded":  # neither `up` nor `cluster` has started this node
            os.environ[advice.ORIGIN_VARIABLE] = "manual"
            undo.callback(os.environ.pop, advice.ORIGIN_VARIABLE)  # the caller can go on
        serve(
            ClusterConfig.from_environment(),
            dataclasses.replace(NodeConfig.from_environment(), **overrides),
            [Address.parse(text) for text in options.join],
            found=options.found,
            ready_fd=options.ready_fd,
            lifeline=options.lifeline,
        )
    return 0
