"""Run your own job under faults, and compare its result with that of a sequential run.

**On a ring of real processes** that die and freeze (:func:`run_under_chaos`)::

    hurt ── kill or pause, at most (nodes - 1) // 2 at a time ──▶ restart them, await all copies
      ▲                                                                      │
      └────────────────────── until the job has ended ◀──────────────────────┘

A ring of this size must survive these faults (docs/reliability.md). So any other result than that
of one loop is a defect: in the library, or in functions that return different values for the same
input.

**On a simulated cluster** (:func:`simulate`), with hundreds of random fault schedules each minute.
The scheduler, the records of the ring, the takeovers and the code that runs tasks are those of a
real node. The network, the clocks and the deaths of nodes are simulated (``testing/simulator/world.py``):
nothing waits, no process starts, and a seed repeats a run. Your functions run in this process.

    a plan from the seed ── masters die, nodes pause, messages are lost and doubled ──▶ the job
                                                                                        │
    one loop over the same data ──▶ the same results, the same counters? ◀──────────────┘
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.client.inputs.describe import as_several, read_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.counters import Origin, counting, telling
from map_reduce.errors import MapReduceError, shortened
from map_reduce.files import Files
from map_reduce.job import Job, MapFunction, ReduceFunction
from map_reduce.messages import InlineItems
from map_reduce.shipping.functions import pickle_functions_by_value
from map_reduce.shipping.items import pickle_items, unpickle
from map_reduce.testing.cluster import ChaosCluster
from map_reduce.testing.input_records import InputRecord, read_records
from map_reduce.testing.simulator.node import JobVerdict, UserWork, carry_out
from map_reduce.testing.simulator.plan import JobPlan, draw_plan, shrink
from map_reduce.util.ordering import in_order


def sequential(
    data: Any,
    map: Callable[..., Any],
    reduce: Callable[..., Any],
    combine: Callable[..., Any] | None = None,
    *,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
) -> dict[Any, Any]:
    """Run a job in this process, in one loop.

    Args:
        data: any input of ``startup``: items, a mapping, files, a data frame, a job or a dataset.
        combine: if given, called once for each key. A correct combiner does not change the result.
        sort: whether results are in the order of keys.
        sort_values: whether reduce gets sorted values; or a function that returns their sort key.

    Raises:
        InputError: the data cannot be read; the message names the file.
        Exception: what the functions raise.

    >>> sequential(["a b", "b"], lambda n, line: [(w, 1) for w in line.split()],
    ...            lambda word, counts: sum(counts))
    {'a': 1, 'b': 2}
    """
    with closing(read_records(data)) as records:
        return _run_loop(records, map, reduce, combine, sort, sort_values)


def _run_loop(
    records: Iterable[InputRecord],
    map: Callable[..., Any],
    reduce: Callable[..., Any],
    combine: Callable[..., Any] | None,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
) -> dict[Any, Any]:
    groups: dict[Any, list[Any]] = {}
    origin = None
    with telling(lambda: origin):
        for record in records:
            origin = record.origin
            for k, v in map(record.key, record.value):
                groups.setdefault(k, []).append(v)
    if combine is not None:
        groups = {k: [combine(k, values)] for k, values in groups.items()}
    if sort_values is not False:
        by = None if sort_values is True else sort_values
        groups = {k: in_order(values, by) for k, values in groups.items()}
    return {k: reduce(k, groups[k]) for k in (in_order(groups) if sort else groups)}


SHOWN_MAX = 5


def difference(result: Mapping[Any, Any], expected: Mapping[Any, Any]) -> str:
    """Describe the missing, surplus and wrong keys, with some of their names."""
    absent = [key for key in expected if key not in result]
    surplus = [key for key in result if key not in expected]
    wrong = [key for key in expected if key in result and result[key] != expected[key]]
    parts = []
    for what, keys in (("absent", absent), ("not to be there", surplus), ("wrong", wrong)):
        if keys:
            shown = ", ".join(shortened(repr(key)) for key in keys[:SHOWN_MAX])
            parts.append(f"{len(keys)} keys {what}: {shown}")
    return "; ".join(parts)


# ------------------------------------------------------------------ under faults


REST_S = (0.1, 1.0)
"""Pause between two faults."""

PAUSE_S = (0.2, 8.0)


class ChaosRun(NamedTuple):
    """A job that gave the right result.

    Attributes:
        seed: decides the faults.
        result: the result of the job.
        faults: how many nodes were killed or paused during the job.
        story: each fault, with its node and time.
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
    """Run a job while nodes die or pause, and compare the result with :func:`sequential`.

    Args:
        data: any input of ``startup``. It has to fit in memory.
        seed: decides which nodes die or pause, and when; None draws one. Error messages contain it.
        nodes, slots, settings: of the ring; see :class:`ChaosCluster`.
        last_s: the map phase of a small job is made at least this long, by a pause before each
            record, so that faults can happen meanwhile; 0 adds no pause.
        timeout_s: seconds that the job can take.

    Raises:
        AssertionError: the result differs, or the job failed; the message has the differences, the
            seed, and the faults.
    """
    records = list(read_records(data, keep=True))
    reads_files = _are_files(data)
    sent = data if reads_files else _copy_records(records)
    expected = _run_loop(records, map, reduce, combine)
    with ChaosCluster(nodes, seed=seed, slots=slots, settings=settings) as cluster:
        pause_s = last_s * nodes * slots / max(1, len(records))
        problem = ""
        result: dict[Any, Any] = {}
        with cluster.server() as server, _Hurting(cluster) as hurting:
            try:
                stretched = _Stretched(map if reads_files else partial(_map_record, map), pause_s)
                job = server.startup(sent, stretched, reduce, combine)
                result = job.result(timeout_s)
            except MapReduceError as error:
                problem = f"the job ended with {type(error).__name__}: {error}"
        if not problem and result != expected:
            problem = "the answer is not that of the sequential run: " + difference(
                result, expected
            )
        problem = problem or hurting.problem
        if problem:
            replay = f"run_under_chaos(..., seed={cluster.seed}, nodes={nodes}) hurts alike again"
            raise AssertionError("\n".join([problem, replay, *cluster.story]))
        return ChaosRun(cluster.seed, result, hurting.faults, tuple(cluster.story))


def _are_files(data: Any) -> bool:
    """Return whether the input consists of files that nodes can read a second time."""
    parts = as_several(data)
    if not all(isinstance(part, str | os.PathLike | Files) for part in parts):
        return False
    return all(
        isinstance(files := read_input(part), FileInput) and not files.pipes for part in parts
    )


_SentRecord = tuple[Any, Any, str, int | None]
"""A record's key and value, and the file and number of its origin."""


def _copy_records(records: Sequence[InputRecord]) -> list[_SentRecord]:
    """Return the records as nodes get them. Functions that run here cannot change these copies."""
    items = [(key, value, *origin) for key, value, origin in records]
    copies: list[_SentRecord] = unpickle(pickle_items(items))
    return copies


def _map_record(map: MapFunction, index: int, record: _SentRecord) -> list[Any]:
    """Call map for a record of :func:`_copy_records` that was sent as an item."""
    key, value, file, number = record
    with telling(lambda: Origin(file, number)):
        return list(map(key, value))


class _Stretched:
    """A map function with a pause before each record."""

    def __init__(self, map: MapFunction, pause_s: float) -> None:
        self._map = map
        self._pause_s = pause_s

    def __call__(self, key: Any, value: Any) -> Any:
        time.sleep(self._pause_s)
        return self._map(key, value)


class _Hurting:
    """A thread that injects faults into a cluster during the ``with`` block."""

    def __init__(self, cluster: ChaosCluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="map-reduce-chaos")
        self.faults = 0
        self.problem = ""

    def __enter__(self) -> _Hurting:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while self._hurt():
                self._heal()
        except MapReduceError as error:
            self.problem = f"the ring did not heal: {error}"

    def _hurt(self) -> bool:
        """Hit as many nodes as a ring of this size survives; return whether to continue."""
        cluster, draw = self._cluster, self._cluster.draw
        for _ in range((len(cluster.nodes) - 1) // 2):
            if self._stop.wait(draw.uniform(*REST_S)):
                return False
            self.faults += 1
            if draw.random() < 0.5:
                cluster.kill_random()
            else:
                cluster.pause_random(draw.uniform(*PAUSE_S))
        return not self._stop.wait(draw.uniform(*REST_S))

    def _heal(self) -> None:
        self._cluster.heal()
        self._cluster.await_copies()


# ------------------------------------------------------------------ on a simulated cluster


class Simulated(NamedTuple):
    """A job that gave the right result with every seed.

    Attributes:
        result: the result of the job.
        runs: the number of seeds.
        faults: deaths, pauses and partitions, in all runs together.
        takeovers: how often a node has begun to replace a silent master.
        attempts: number of attempts that began, including those that died with their nodes.
    """

    result: dict[Any, Any]
    runs: int
    faults: int
    takeovers: int
    attempts: int


def simulate(
    data: Any,
    map: MapFunction,
    reduce: ReduceFunction,
    combine: ReduceFunction | None = None,
    *,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
    seeds: Iterable[int] = range(200),
) -> Simulated:
    """Run a job once for each seed on a simulated cluster, and compare with :func:`sequential`.

    A seed decides the number of nodes (three to six), the number of tasks, and the faults: masters
    and other nodes die, nodes pause, pairs of nodes cannot reach each other, and messages are lost
    or arrive twice.

    Args:
        data: any input of ``startup``. It is read once, and has to fit in memory.
        sort, sort_values: as for ``startup``; the order of results is compared, too.
        seeds: the job runs once for each seed.

    Raises:
        AssertionError: with one of the seeds, the result or a counter differs (counters are only
            compared without a combiner), or the job ended in another way. The message has the
            faults, and how to run that seed again.
        FunctionError, InputTypeError: the functions or the data cannot be sent to nodes.
        Exception: what the functions raise in the sequential run.
    """
    job = _Job(data, Job(map, reduce, combine, sort=sort, sort_values=sort_values))
    runs = faults = takeovers = attempts = 0
    for seed in seeds:
        plan = draw_plan(seed)
        outcome = job.run(plan)
        if outcome.violation is not None:
            raise AssertionError(job.told(plan, outcome.violation))
        runs += 1
        faults += len(plan.acts)
        takeovers += outcome.takeovers
        attempts += outcome.attempts
    return Simulated(job.expected, runs, faults, takeovers, attempts)


class _Job:
    def __init__(
        self,
        data: Any,
        job: Job,
    ) -> None:
        records = list(read_records(data, keep=True))
        self._records = _copy_records(records)
        # Pickled before they run here, so that their state after the run is not sent.
        self._functions = pickle_functions_by_value(job)
        with counting() as counted:
            self.expected = _run_loop(
                records, job.map, job.reduce, job.combine, job.sort, job.sort_values
            )
        self._sorts = job.sort
        self._counters = None if job.combine else dict(counted)
        self._cuts: dict[int, tuple[InlineItems, ...]] = {}

    def run(self, plan: JobPlan) -> JobVerdict:
        with tempfile.TemporaryDirectory(prefix="map-reduce-simulated-") as folder:
            load = partial(unpickle, self._functions)
            return carry_out(plan, UserWork(load, self._cut, self._judge, Path(folder)))

    def _cut(self, splits: int) -> Sequence[InlineItems]:
        if splits not in self._cuts:
            size = max(1, -(-len(self._records) // splits))
            starts = range(0, len(self._records), size)
            self._cuts[splits] = tuple(map(partial(self._split, size), starts))
        return self._cuts[splits]

    def _split(self, size: int, start: int) -> InlineItems:
        items = self._records[start : start + size]
        return InlineItems(pickle_items(items, start), len(items), start, True, picked=True)

    def _judge(self, parts: list[bytes], counters: dict[str, int]) -> str | None:
        result: dict[Any, Any] = {}
        for part in parts:
            keys, values = unpickle(part)
            result.update(zip(keys, values, strict=True))
        if result != self.expected:
            told = difference(result, self.expected)
            return f"the answer is not that of the sequential run: {told}"
        if self._sorts and repr(list(result)) != repr(list(self.expected)):
            return "the results are not in the order of keys"
        if self._counters is not None and counters != self._counters:
            told = difference(counters, self._counters)
            return f"the counters are not those of the sequential run: {told}"
        return None

    def told(self, plan: JobPlan, violation: str) -> str:
        """Describe the failure, the smallest set of faults that still causes it, and how to repeat
        it."""
        lines = [f"seed {plan.seed}: {_said(violation)}"]
        if (still := self.run(plan.keeping(())).violation) is not None:
            lines.append(f"so it is where nothing happens to the nodes: {_said(still)}")
        else:
            kept = plan.keeping(shrink(len(plan.acts), partial(self._fails, plan)))
            lines += [f"with no more faults than these it fails, too, on {kept.nodes} nodes:"]
            lines += [f"  {act}" for act in kept.acts] + ["  messages lost"] * bool(kept.loss)
        lines.append(f"again: simulate(..., seeds=[{plan.seed}])")
        if not os.environ.get("PYTHONHASHSEED") and sys.flags.hash_randomization:
            lines.append(
                "(to the letter with PYTHONHASHSEED=0 in both runs: keys are spread by their "
                "hashes, which this process has drawn)"
            )
        return "\n".join(lines)

    def _fails(self, plan: JobPlan, some: list[int]) -> bool:
        return self.run(plan.keeping(some)).violation is not None


def _said(violation: str) -> str:
    """Remove the number of the judge's rule."""
    return re.sub(r"^J\d: ", "", violation)
