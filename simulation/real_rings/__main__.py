"""``python -m simulation.real_rings``: runs fault injection tests on a ring of real processes."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from map_reduce.errors import MapReduceError
from map_reduce.testing.cluster import ChaosCluster
from map_reduce.util.arguments import StoreOnce
from simulation.real_rings.blocks import run_ring_chaos_test
from simulation.real_rings.bootstrap import run_seed_failure_test
from simulation.real_rings.records import SETTINGS, run_record_chaos_test


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m simulation.real_rings",
        description="Start a ring of node processes on loopback, kill, pause, stop and restart "
        "them at random while blocks are stored, and check the ring, the blocks and lookups.",
    )
    parser.add_argument("--nodes", type=int, default=8, help="nodes of the ring (default 8)")
    parser.add_argument(
        "--seconds", type=float, default=25.0, help="duration of the faults (default 25)"
    )
    parser.add_argument(
        "--seed", action=StoreOnce, type=int, help="seed for the random faults (default: a new one)"
    )
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument(
        "--bootstrap",
        action="store_true",
        help="instead, start all nodes at once and, halfway through, kill the one they join",
    )
    instead.add_argument(
        "--records",
        action="store_true",
        help="instead, use records while nodes of a ring of five come and go, with or without "
        "their data, and check that the history is linearizable",
    )
    parser.add_argument("--rounds", type=int, default=1, help="number of rings to test in turn")
    options = parser.parse_args(arguments)
    failed = 0
    for number in range(options.rounds):
        seed = None if options.seed is None else options.seed + number
        try:
            if options.bootstrap:
                summary = _check_bootstrap(options.nodes, seed)
            elif options.records:
                summary = _check_records(seed, options.seconds, number)
            else:
                summary = _check_ring(options.nodes, seed, options.seconds, number)
            print(summary, flush=True)
        except MapReduceError as error:
            failed += 1
            print(f"FAILED: {error}", flush=True)
    return 1 if failed else 0


def _check_ring(nodes: int, seed: int | None, seconds: float, number: int) -> str:
    # Every other round gives the nodes data folders that survive restarts.
    with ChaosCluster(nodes, seed=seed, keep_data=number % 2 == 0) as cluster:
        print(f"seed {cluster.seed}", flush=True)
        return str(run_ring_chaos_test(cluster, seconds))


def _check_records(seed: int | None, seconds: float, number: int) -> str:
    with ChaosCluster(5, seed=seed, keep_data=number % 2 == 0, settings=SETTINGS) as cluster:
        print(f"seed {cluster.seed}", flush=True)
        return str(run_record_chaos_test(cluster, seconds))


def _check_bootstrap(nodes: int, seed: int | None) -> str:
    with ChaosCluster(1, seed=seed) as cluster:
        known = cluster.draw.randint(1, nodes - 1)
        result = run_seed_failure_test(cluster, nodes - 1, known)
        return f"seed {cluster.seed}: it died when it knew {known} of {nodes - 1}; {result}"


if __name__ == "__main__":
    sys.exit(main())
