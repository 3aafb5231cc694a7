"""Test your own jobs under the same faults that map-reduce uses in its own tests.

See docs/guides/test-your-program.md.

This package runs in the test's process. To read the source, start with ``sequential_run.py``,
``simulated_run.py`` or ``cluster.py``.
"""

from __future__ import annotations

from map_reduce.system import require_module

require_module("ssl", "map_reduce.testing")

# ruff: noqa: E402  the check must come before these imports
from map_reduce.testing.cluster import ChaosCluster, ChaosNode
from map_reduce.testing.jobs import ChaosRun, run_under_chaos
from map_reduce.testing.sequential_run import sequential
from map_reduce.testing.simulated_run import Simulated, simulate

__all__ = [
    "ChaosCluster",
    "ChaosNode",
    "ChaosRun",
    "Simulated",
    "run_under_chaos",
    "sequential",
    "simulate",
]
