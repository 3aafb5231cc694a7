"""A process with a worker pool, for tests that kill it: ``miniature_node.py WORK GATE SCRATCH``.

WORK names a function in ``worker_orders``, whose start is signalled through GATE. On reading "fork"
from stdin, the process forks and prints the child's pid. On Ctrl-C, it closes the pool and prints
"closed". Otherwise it runs until it is killed.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import worker_orders
from worker_orders import NODE, Gate, order, start, telling

from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.pool import ProcessWorkerPool
from map_reduce.workers.pool.spawner import WorkerSpawner


def main(work: str, gate: str, scratch: str) -> None:
    # Restore the handler, because a shell's background jobs ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    worker_spawner = WorkerSpawner(LaunchSettings(NODE, 0, Path(scratch)))
    pool = ProcessWorkerPool(2, worker_spawner, tasks_per_worker_max=100, warm=2)
    start(pool, order(telling(Gate(gate), getattr(worker_orders, work)), [0]))
    try:
        for line in sys.stdin:
            if line == "fork\n":
                child = os.fork()
                if child == 0:
                    signal.pause()
                print(child, flush=True)
    except KeyboardInterrupt:
        pool.close()
        print("closed", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
