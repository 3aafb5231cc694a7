"""Runs a user's job on a simulated cluster, and checks its result.

The simulator runs hundreds of random fault schedules per minute. The scheduler, the DHT records,
master takeover and task execution use the code of a real node. The network, the clocks and node
crashes are simulated (``testing/virtual_cluster/``), so nothing sleeps, no process is started, and
a seed reproduces a run. The user's functions run in the current process::

    a plan from the seed ── masters die, nodes pause, messages are lost or duplicated ──▶ the job
                                                                                          │
    a sequential run on the same data ──▶ the same results, the same counters? ◀──────────┘
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.calls import is_async
from map_reduce.client.inputs.inference import with_columns
from map_reduce.counters import counting
from map_reduce.job import Job, MapFunction, ReduceFunction
from map_reduce.maps import column_names
from map_reduce.messages import InlineItems
from map_reduce.shipping.functions import pickle_functions_by_value
from map_reduce.shipping.items import pickle_items, unpickle
from map_reduce.testing.input_records import copy_records, read_records, recognise_map
from map_reduce.testing.sequential_run import describe_difference, run_loop
from map_reduce.testing.virtual_cluster.plan import JobPlan, generate_plan, shrink
from map_reduce.testing.virtual_cluster.run import JobRun, JobVerdict
from map_reduce.testing.virtual_cluster.work import UserWork
from map_reduce.testing.virtual_cluster.world import silenced_log
from map_reduce.util.blocking import call_and_wait


class Simulated(NamedTuple):
    """The report of a :func:`simulate` call in which every seed produced the correct result.

    Attributes:
        result: the result of the job.
        runs: the number of seeds.
        faults: the total number of crashes, pauses and network partitions in all runs.
        takeovers: the number of times that a node started to take over from an unresponsive master.
        attempts: the number of attempts that started, including any that were lost with their
            nodes.
    """

    result: dict[Any, Any]
    runs: int
    faults: int
    takeovers: int
    attempts: int


def simulate(
    data: Any,
    map: MapFunction,
    reduce: ReduceFunction | Mapping[Any, Any],
    combine: ReduceFunction | None = None,
    *,
    sort: bool = False,
    sort_values: bool | Callable[[Any], Any] = False,
    seeds: Iterable[int] = range(200),
) -> Simulated:
    """Run a job once for each seed on a simulated cluster, and compare with :func:`sequential`.

    A seed determines the number of nodes (three to six), the number of tasks, and the faults:
    masters and other nodes crash, nodes pause, pairs of nodes cannot reach each other, and messages
    are lost or duplicated.

    For example::

        run = simulate(["a b", "b"], maps.words, reducers.count, seeds=range(3))

    Args:
        data: any input that ``startup`` accepts. It is read once, and must fit in memory.
        sort, sort_values: the same as for ``startup``. With ``sort``, the order of the results is
            also compared.
        seeds: the random seeds. The job runs once for each.

    Raises:
        AssertionError: for one of the seeds, the result or a counter differs, or the job did not
            succeed. Counters are only compared if there is no combiner. The message lists the
            faults, and shows how to rerun that seed.
        FunctionError, InputTypeError: the functions or the data cannot be sent to nodes.
        Exception: any exception that the functions raise in the sequential run.
    """
    if is_async(map):
        map = partial(call_and_wait, map)
    job = _SimulatedJob(data, Job(map, reduce, combine, sort=sort, sort_values=sort_values))
    runs = faults = takeovers = attempts = 0
    for seed in seeds:
        plan = generate_plan(seed)
        outcome = job.run(plan)
        if outcome.violation is not None:
            raise AssertionError(job.describe_failure(plan, outcome.violation))
        runs += 1
        faults += len(plan.acts)
        takeovers += outcome.takeovers
        attempts += outcome.attempts
    return Simulated(job.expected, runs, faults, takeovers, attempts)


class _SimulatedJob:
    """A user's job and its expected result, which can be run under any fault plan."""

    def __init__(
        self,
        data: Any,
        job: Job,
    ) -> None:
        data = with_columns(data, column_names(job.map))
        job = replace(job, map=recognise_map(data, job.map))
        records = list(read_records(data, keep=True))
        self._records = copy_records(records)
        # Pickle the functions before the sequential run, so that the nodes get their initial state.
        self._functions = pickle_functions_by_value(job)
        with counting() as counted:
            self.expected = run_loop(
                records, job.map, job.reduce, job.combine, job.sort, job.sort_values
            )
        self._sorts = job.sort
        self._counters = None if job.combine else dict(counted)
        self._splits_by_count: dict[int, tuple[InlineItems, ...]] = {}

    def run(self, plan: JobPlan) -> JobVerdict:
        with tempfile.TemporaryDirectory(prefix="map-reduce-simulated-") as folder, silenced_log():
            load = partial(unpickle, self._functions)
            return JobRun(
                plan, UserWork(load, self._split_input, self._check_result, Path(folder))
            ).run()

    def _split_input(self, splits: int) -> Sequence[InlineItems]:
        if splits not in self._splits_by_count:
            size = max(1, -(-len(self._records) // splits))
            starts = range(0, len(self._records), size)
            self._splits_by_count[splits] = tuple(map(partial(self._split, size), starts))
        return self._splits_by_count[splits]

    def _split(self, size: int, start: int) -> InlineItems:
        items = self._records[start : start + size]
        return InlineItems(pickle_items(items, start), len(items), start, keyed=True, picked=True)

    def _check_result(self, parts: list[bytes], counters: dict[str, int]) -> str | None:
        result: dict[Any, Any] = {}
        for part in parts:
            keys, values = unpickle(part)
            result.update(zip(keys, values, strict=True))
        if result != self.expected:
            differences = describe_difference(result, self.expected)
            return f"the answer differs from the sequential run: {differences}"
        if self._sorts and repr(list(result)) != repr(list(self.expected)):
            return "the results are not sorted by key"
        if self._counters is not None and counters != self._counters:
            differences = describe_difference(counters, self._counters)
            return f"the counters differ from the sequential run: {differences}"
        return None

    def describe_failure(self, plan: JobPlan, violation: str) -> str:
        """Describe the failure, a minimal set of faults that causes it, and how to reproduce it."""
        lines = [f"seed {plan.seed}: {_without_rule_number(violation)}"]
        if (without_faults := self.run(plan.keeping(())).violation) is not None:
            lines.append(
                f"it also fails without any node fault: {_without_rule_number(without_faults)}"
            )
        else:
            kept = plan.keeping(shrink(len(plan.acts), partial(self._reproduces_failure, plan)))
            lines += [f"it also fails with only these faults, on {kept.nodes} nodes:"]
            lines += [f"  {act}" for act in kept.acts] + ["  messages lost"] * bool(kept.loss)
        lines.append(f"again: simulate(..., seeds=[{plan.seed}])")
        if not os.environ.get("PYTHONHASHSEED") and sys.flags.hash_randomization:
            lines.append(
                "(to repeat it exactly, set PYTHONHASHSEED=0 in both runs: keys are spread by "
                "their hashes, which differ between processes)"
            )
        return "\n".join(lines)

    def _reproduces_failure(self, plan: JobPlan, numbers: list[int]) -> bool:
        return self.run(plan.keeping(numbers)).violation is not None


def _without_rule_number(violation: str) -> str:
    """Remove the rule number, such as "J2: ", from the start of a violation message."""
    return re.sub(r"^J\d: ", "", violation)
