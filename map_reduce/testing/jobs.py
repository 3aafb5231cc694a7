"""Runs a user's job on real nodes that are killed and paused, and checks its result.

Faults are injected in rounds::

    kill or pause, at most (nodes - 1) // 2 at a time ──▶ restart them, await replication
      ▲                                                                 │
      └────────────────── until the job has finished ◀──────────────────┘

A ring of this size must survive these faults (docs/operating/reliability.md). A result that differs
from the sequential run therefore indicates a bug in the library, or non-deterministic user
functions.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

from map_reduce.client.inputs.describe import describe_input, list_inputs
from map_reduce.client.inputs.inference import with_columns
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.counters import Origin, providing_origins
from map_reduce.errors import MapReduceError
from map_reduce.files import Files
from map_reduce.job import MapFunction, ReduceFunction
from map_reduce.maps import column_names
from map_reduce.testing.cluster import ChaosCluster
from map_reduce.testing.input_records import SentRecord, copy_records, read_records, recognise_map
from map_reduce.testing.sequential_run import describe_difference, run_loop
from map_reduce.util.blocking import call_and_wait

FAULT_INTERVAL_S = (0.1, 1.0)
"""Minimum and maximum delay between two faults, in seconds."""

PAUSE_S = (0.2, 8.0)


class ChaosRun(NamedTuple):
    """The report of a successful :func:`run_under_chaos` call.

    Attributes:
        seed: the random seed that determined the faults.
        result: the result of the job.
        faults: the number of times that a node was killed or paused during the job.
        story: a log of the faults, with the node and time of each.
    """

    seed: int
    result: dict[Any, Any]
    faults: int
    story: tuple[str, ...]


def run_under_chaos(
    data: Any,
    map: MapFunction,
    reduce: ReduceFunction,
    combine: ReduceFunction | None = None,
    *,
    seed: int | None = None,
    nodes: int = 5,
    slots: int = 1,
    last_s: float = 3.0,
    timeout_s: float = 300.0,
    settings: Mapping[str, str] | None = None,
) -> ChaosRun:
    """Run a job while killing and pausing nodes, and compare its result with :func:`sequential`.

    For example::

        run = run_under_chaos(["a b", "b"], maps.words, reducers.count, seed=7)

    Args:
        data: any input that ``startup`` accepts. It must fit in memory.
        seed: determines which nodes are killed or paused, and when. By default, it is chosen at
            random. Error messages include it.
        nodes, slots, settings: see :class:`ChaosCluster`.
        last_s: the minimum duration of the map phase, in seconds. A small job sleeps before each
            record, so that there is time for faults to happen. 0 disables the delay.
        timeout_s: the maximum number of seconds that the job can take.

    Raises:
        AssertionError: the result differs, or the job failed. The message includes the differences,
            the seed and the injected faults.
    """
    data = with_columns(data, column_names(map))
    map = recognise_map(data, map)
    records = list(read_records(data, keep=True))
    reads_files = _are_files(data)
    sent = data if reads_files else copy_records(records)
    expected = run_loop(records, map, reduce, combine)
    with ChaosCluster(nodes, seed=seed, slots=slots, settings=settings) as cluster:
        pause_s = last_s * nodes * slots / max(1, len(records))
        problem = ""
        result: dict[Any, Any] = {}
        with cluster.server() as server, _FaultInjector(cluster) as injector:
            try:
                slowed = _SlowedMap(map if reads_files else partial(_map_record, map), pause_s)
                job = server.startup(sent, slowed, reduce, combine)
                result = job.result(timeout_s)
            except MapReduceError as error:
                problem = f"the job ended with {type(error).__name__}: {error}"
        if not problem and result != expected:
            problem = "the answer differs from the sequential run: " + describe_difference(
                result, expected
            )
        problem = problem or injector.problem
        if problem:
            replay = f"run_under_chaos(..., seed={cluster.seed}, nodes={nodes}) repeats the faults"
            raise AssertionError("\n".join([problem, replay, *cluster.story]))
        return ChaosRun(cluster.seed, result, injector.faults, tuple(cluster.story))


def _are_files(data: Any) -> bool:
    """Return whether the input consists of files that nodes can read a second time."""
    parts = list_inputs(data)
    if not all(isinstance(part, str | os.PathLike | Files) for part in parts):
        return False
    return all(
        isinstance(files := describe_input(part), FileInput) and not files.pipes for part in parts
    )


def _map_record(map: MapFunction, index: int, record: SentRecord) -> list[Any]:
    """Call ``map`` on a record from :func:`copy_records`, with its original key and origin."""
    key, value, file, number = record
    with providing_origins(lambda: Origin(file, number)):
        return list(call_and_wait(map, key, value))


class _SlowedMap:
    """A wrapper for a map function that sleeps before each record."""

    def __init__(self, map: MapFunction, pause_s: float) -> None:
        self._map = map
        self._pause_s = pause_s

    def __call__(self, key: Any, value: Any) -> Any:
        time.sleep(self._pause_s)
        return call_and_wait(self._map, key, value)


class _FaultInjector:
    """A thread that injects faults into a cluster during the ``with`` block."""

    def __init__(self, cluster: ChaosCluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="map-reduce-chaos")
        self.faults = 0
        self.problem = ""

    def __enter__(self) -> _FaultInjector:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while self._inject():
                self._heal()
        except MapReduceError as error:
            self.problem = f"the ring did not heal: {error}"

    def _inject(self) -> bool:
        """Kill or pause as many nodes as the ring tolerates, and return whether to continue."""
        cluster = self._cluster
        draw = self._cluster.draw
        for _ in range((len(cluster.nodes) - 1) // 2):
            if self._stop.wait(draw.uniform(*FAULT_INTERVAL_S)):
                return False
            self.faults += 1
            if draw.random() < 0.5:
                cluster.kill_random()
            else:
                cluster.pause_random(draw.uniform(*PAUSE_S))
        return not self._stop.wait(draw.uniform(*FAULT_INTERVAL_S))

    def _heal(self) -> None:
        self._cluster.heal()
        self._cluster.await_copies()
