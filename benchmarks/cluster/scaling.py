"""Measure how jobs get faster with more nodes, and what the master spends on each task and node.

    python benchmarks/run.py cluster/scaling sleep [--work-s 64] [--nodes 1 2 4 8]
    python benchmarks/run.py cluster/scaling master [--tasks 1000 10000 100000]
        [--nodes 10 100 1000]

``sleep``: rings of real processes on this machine, with one slot each, and user code that sleeps,
so that the processors do not matter. The efficiency of n nodes is the total sleeping time, divided
by n times the time of the job, from its submission until the client has the results.

``master``: the processor time of the real scheduler, in this thread, for a job with this many map
tasks and the reduce tasks after them. It includes everything else that the master's process does
for each message: encoding orders and batches of the ledger, decoding reports and signs of life. The
nodes are simulated and end each task at once, and there is no network. A master is fully loaded
when the tasks and signs of life of one second take it a second.
"""

from __future__ import annotations

import argparse
import os
import time
from collections import deque
from collections.abc import Callable

from map_reduce import ServerInterface
from map_reduce.dht.transport import wire
from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    Counts,
    Functions,
    InlineItems,
    JobSpec,
    MapOutput,
    MapWork,
    OrderBatch,
    OutputPart,
    ReduceOutput,
    ReportBatch,
    Request,
    Running,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.names import map_output
from map_reduce.scheduling.jobs.effects import Commit, Finish, SchedulerEffect, Start
from map_reduce.scheduling.jobs.events import AttemptTaken, Committed, NodesKnown, NodeSlots
from map_reduce.scheduling.jobs.partitioning import partitions_for
from map_reduce.scheduling.jobs.scheduler import JobScheduler, SchedulerLimits
from map_reduce.session.local_cluster import LocalCluster

JOB_ID = "0" * 64
ME = Member(Address("10.0.0.1", 9000), 1)
SLOTS = 2
MAP_OUTPUT_BYTES = 1 << 20
SLEEP_S = 0.5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = parser.add_subparsers(required=True)
    asleep = kinds.add_parser("sleep")
    asleep.add_argument("--work-s", type=float, default=64.0, help="that one node would sleep")
    asleep.add_argument("--nodes", type=int, nargs="+", default=[1, 2, 4, 8])
    asleep.set_defaults(run=sleep)
    master = kinds.add_parser("master")
    master.add_argument("--tasks", type=int, nargs="+", default=[1_000, 10_000, 100_000])
    master.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 1_000])
    master.set_defaults(run=masters)
    options = parser.parse_args()
    options.run(options)


def sleepy(number: int, item: int) -> list[tuple[int, int]]:
    time.sleep(SLEEP_S)
    return [(item % 10, 1)]


def total(key: int, ones: list[int]) -> int:
    return sum(ones)


def sleep(options: argparse.Namespace) -> None:
    os.environ["MR_ITEMS_PER_CHUNK"] = "1"
    items = range(round(options.work_s / SLEEP_S))
    print(f"{'nodes':>5}{'job':>9}{'efficiency':>12}")
    for count in options.nodes:
        with (
            LocalCluster(count, slots=1) as cluster,
            ServerInterface(str(cluster.nodes[0].address), quiet=True, progress=False) as server,
        ):
            server.startup(range(4 * count), sleepy, total).result()  # starts the workers
            begun_s = time.perf_counter()
            answer = server.startup(items, sleepy, total).result()
            job_s = time.perf_counter() - begun_s
        assert sum(answer.values()) == len(items)
        print(f"{count:>5}{job_s:>8.2f} s{options.work_s / (count * job_s):>12.3f}", flush=True)


def masters(options: argparse.Namespace) -> None:
    head = ("tasks", "nodes", "map task", "reduce task", "of these", "largest", "sign of life")
    print("".join(f"{title:>13}" for title in head), "   list of nodes")
    for nodes in options.nodes:
        for tasks in options.tasks:
            Measured(tasks, nodes).run()


def nodes_of(count: int) -> list[Member]:
    return [Member(Address(f"10.0.{n // 250}.{n % 250}", 9000), 1) for n in range(1, count + 1)]


def spec_of(tasks: int, nodes: int) -> JobSpec:
    """A job of so many map tasks."""
    splits = tuple(InlineItems(b"", 10, index, keyed=False) for index in range(tasks))
    return JobSpec(
        job_id=JOB_ID,
        birth=b"",
        name="measured",
        functions=Functions(bytes(1000), None, b""),
        combines=False,
        splits=splits,
        partitions=partitions_for(tasks, nodes * SLOTS, tasks * MAP_OUTPUT_BYTES),
        readers=(),
        input_bytes=tasks * MAP_OUTPUT_BYTES,
        python="",
        submitted_at_s=0.0,
    )


class Measured:
    """One job with simulated nodes."""

    def __init__(self, tasks: int, nodes: int) -> None:
        self.tasks = tasks
        self.nodes = nodes_of(nodes)
        self.spec = spec_of(tasks, nodes)
        self.scheduler = JobScheduler(
            self.spec, limits=SchedulerLimits(attempts_max=3), epoch=1, now_s=0.0
        )
        self.message_bytes_max = 0
        self.finished = False

    def run(self) -> None:
        listed = NodesKnown(tuple(NodeSlots(node, SLOTS) for node in self.nodes))
        effects = deque(self.scheduler.handle(listed, 0.0))
        # All slots are taken, so the scheduler only notes these messages.
        list_s = _timed(lambda: self.scheduler.handle(listed, 0.0), 20)
        sign_s = self._sign_s()
        map_s = self._until(effects, lambda start: not isinstance(start.work, MapWork))
        reduces = len(self.scheduler.ledger.finals)
        reduce_s = self._until(effects, lambda start: False)
        assert self.finished
        print(
            f"{self.tasks:>13,}{len(self.nodes):>13,}{map_s / self.tasks * 1e6:>10.0f} µs"
            f"{reduce_s / max(1, reduces) * 1e6:>10,.0f} µs{reduces:>13,}"
            f"{self.message_bytes_max / 1e6:>10.2f} MB{sign_s * 1e6:>10.0f} µs"
            f"{list_s / len(self.nodes) * 1e6:>10.1f} µs a node",
            flush=True,
        )

    def _until(self, effects: deque[SchedulerEffect], stop: Callable[[Start], bool]) -> float:
        """Return the processor time until ``stop`` is true for an order, or until the end."""
        begun_s = time.process_time()
        while effects:
            effect = effects[0]
            if isinstance(effect, Start) and stop(effect):
                break
            effects.popleft()
            if isinstance(effect, Start):
                effects.extend(self._order(effect))
            elif isinstance(effect, Commit):
                for _, shard in effect.shards:
                    shard.encode()
                effects.extend(self.scheduler.handle(Committed(effect.number), 0.0))
            else:
                assert isinstance(effect, Finish), effect
                self.finished = True
        return time.process_time() - begun_s

    def _order(self, start: Start) -> list[SchedulerEffect]:
        """Send an order, and report that the attempt has begun and ended."""
        order = StartAttempt(
            start.attempt,
            1,
            ME.address,
            self.spec.functions,
            start.work,
            TaskRules(timeout_s=60.0),
            start.careful,
        )
        size = len(wire.encode_request(Request("cluster", ME, OrderBatch((order,)))))
        self.message_bytes_max = max(self.message_bytes_max, size)
        effects = list(self.scheduler.handle(AttemptTaken(start.attempt, start.node), 0.0))
        if isinstance(start.work, MapWork):
            each = MAP_OUTPUT_BYTES // start.work.partitions
            task_output: MapOutput | ReduceOutput = MapOutput(
                map_output(start.attempt), (each,) * start.work.partitions, Counts(10, 100)
            )
        else:
            task_output = ReduceOutput(OutputPart(1, b"", None), Counts(10, 100))
        reports = ReportBatch((AttemptEnded(start.attempt, 1, start.node, task_output),))
        data = wire.encode_request(Request("cluster", start.node, reports))
        body = wire.decode_request(data).body
        assert isinstance(body, ReportBatch)
        return effects + list(self.scheduler.handle(body.reports[0], 0.0))

    def _sign_s(self) -> float:
        """Return the time to handle a node's sign of life."""
        node = self.nodes[0]
        running = tuple(
            Running(attempt.id, 3, 30)
            for attempt in self.scheduler.attempts.values()
            if attempt.node.member == node
        )
        data = wire.encode_request(Request("cluster", node, AttemptsRunning(JOB_ID, node, running)))

        def take() -> None:
            decoded = wire.decode_request(data).body
            assert isinstance(decoded, AttemptsRunning)
            self.scheduler.handle(decoded, 0.0)

        return _timed(take, 200)


def _timed(call: Callable[[], object], times: int) -> float:
    begun_s = time.process_time()
    for _ in range(times):
        call()
    return (time.process_time() - begun_s) / times


if __name__ == "__main__":
    main()
