"""Simulates a pipeline on complete nodes that lose their disks, during and between its stages.

The data between stages is stored as intermediate blocks in the simulated ring, from which tasks
read it. The nodes that are killed are chosen among the holders of one such block. In addition to
the rules of ``together.py``, the judge checks:

    P1  Every item appears in the result exactly once, and in order.
    P2  No attempt of a stage starts after an attempt of a later stage has started.

See ``python -m simulation.stages --help`` for how to run seeds.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.effects import Sleep
from map_reduce.messages import (
    Counts,
    InlineItems,
    JobSpec,
    KeptOutput,
    MapOutput,
    MapWork,
    Outcome,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    Split,
    Stage,
    StageInput,
    StagePlan,
    StartAttempt,
    get_split_block,
    names,
)
from map_reduce.messages.local_files import LocalInput
from map_reduce.scheduling.effects import FetchBlock, Steps
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.scheduling.runner.output_store import INLINE_RESULT_BYTES_MAX
from map_reduce.testing.virtual_cluster.node import SimulatedFetcher
from map_reduce.testing.virtual_cluster.plan import JobPlan
from map_reduce.testing.virtual_cluster.work import make_job_spec
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    Host,
    RandomStream,
    VirtualProcess,
    silenced_log,
)
from simulation import command
from simulation.blocks.plan import BlockPlan
from simulation.command import Case
from simulation.together import REPLICAS, SLOTS, WholeRun
from simulation.verdict import Verdict

COMMAND = "python -m simulation.stages"

STAGES = (
    Stage("map", (StageInput(),)),
    Stage("shuffle", (StageInput(stage=1),), is_map_only=False),
    Stage("map again", (StageInput(stage=2),)),
)

SPLITS = 6

REPAIR_S = 30
"""Time between node losses, which suffices to detect a loss and repair blocks and records."""


@dataclasses.dataclass(frozen=True)
class LossPlan(BlockPlan):
    """The plan of a pipeline run in which nodes are lost permanently.

    Attributes:
        stage: the stage whose output is targeted. The victims hold one part of that output.
        moment: when the first loss occurs: "during" that stage, "between" it and the next stage, or
            in the "next" stage.
        losses: the number of nodes that are lost simultaneously, for each wave of losses.
        saves: whether reduce tasks write final output files. The victims then hold one of those
            files.
    """

    stage: int = 1
    moment: str = "between"
    losses: tuple[int, ...] = ()
    saves: bool = False


SHAPES = ((5, (2,)), (7, (2,)), (6, (1, 1, 1)), (7, (2, 2)), (4, (1, 1)), (3, (1,)))
"""Pairs of a cluster size and the waves of node losses that such a cluster must survive."""

MOMENTS = ("between", "during", "next")


def draw_plan(seed: int) -> LossPlan:
    """Generate a plan. Consecutive seeds cycle through all of ``SHAPES`` and ``MOMENTS``."""
    nodes, losses = SHAPES[seed % len(SHAPES)]
    moment = MOMENTS[(seed + seed // len(SHAPES)) % len(MOMENTS)]
    stage = RandomStream(seed, "stages").within(1, len(STAGES) - 1)
    quiet_us = (20 + REPAIR_S * len(losses)) * SECOND_US
    plan = LossPlan(
        seed,
        nodes,
        REPLICAS,
        frozenset(),
        heedless=True,
        acts=(),
        quiet_from_us=quiet_us,
        stage=stage,
        moment=moment,
        losses=losses,
    )
    saves = stage == 2 and moment == "during" and RandomStream(seed, "saves").within(0, 1) == 1
    return dataclasses.replace(plan, saves=saves)


class StagedWork(SimulatedFetcher):
    """Synthetic work that passes numbers through the stages, in parts too large to store inline.

    Attributes:
        is_held: whether tasks must wait before they read a block.
    """

    def __init__(self, *, saves: bool = False) -> None:
        self._saves = saves
        self.blocks: dict[str, bytes] = {}
        self.is_held = False
        self.reading_stage = 0
        self._shuffled: dict[str, list[int]] = {}

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        splits = [InlineItems(_part([n]).inline, 1, n, keyed=False) for n in range(SPLITS)]
        stages = StagePlan(STAGES, (SPLITS,), plan.nodes * SLOTS, begins_small=True)
        spec = make_job_spec(birth, plan, splits)
        return replace(spec, partitions=1, plan=stages, rules=replace(spec.rules, backups=False))

    def records(self, split: Split) -> int:
        return 0

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        if isinstance(order.work, MapWork) and (ref := get_split_block(order.work.split)):
            self.reading_stage = max(self.reading_stage, order.attempt.stage)
            while self.is_held:
                yield Sleep(1.0)
            self.blocks[ref.name] = yield FetchBlock(ref)
        return (yield from super().fetch(order))

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        work = order.work
        if isinstance(work, ReduceWork):
            shuffled = [n for source in work.sources for n in self._shuffled[source.name]]
            own = [n for n in shuffled if work.first_partition <= n < work.last_partition]
            part = replace(_part(own), form="text" if self._saves else "")
            return ReduceOutput(part, Counts(), last_partition=work.last_partition)
        assert isinstance(work, MapWork)
        ref = get_split_block(work.split)
        if isinstance(work.split, InlineItems):
            numbers = json.loads(work.split.data)
        else:
            assert ref is not None
            numbers = json.loads(self.blocks[ref.name])
        counts = Counts(len(numbers))
        if STAGES[order.attempt.stage - 1].is_map_only:
            return MapOutput("", (0,), counts, kept=KeptOutput(_part(numbers)))
        name = names.map_output(order.attempt)
        self._shuffled[name] = numbers
        sizes = tuple(100 * numbers.count(partition) for partition in range(work.partitions))
        return MapOutput(name, sizes, counts)

    def wrong(self, ending: JobEnd) -> str | None:
        numbers = [number for part in ending.parts for number in json.loads(part.inline)]
        return None if numbers == [*range(SPLITS)] else f"P1: the result is {numbers}"


def _part(numbers: list[int]) -> OutputPart:
    data = json.dumps(numbers).encode()
    return OutputPart(len(numbers), data.ljust(INLINE_RESULT_BYTES_MAX + 1 if numbers else 0), None)


class LossRun(WholeRun):
    """One execution of a :class:`LossPlan`."""

    def __init__(self, plan: LossPlan, readable: bool) -> None:
        self._staged = StagedWork(saves=plan.saves)
        super().__init__(plan, readable, self._staged)
        self._losses = plan
        self._cluster.heavy = False
        self.world.fetcher = self._staged
        self.world.start_process(Host(self.world), self._lose_nodes())

    def _lose_nodes(self) -> VirtualProcess[None]:
        """Kill holders of one block in successive waves, while no task can read the block."""
        plan = self._losses
        world = self.world
        while (name := self._find_target()) is None:
            yield Sleep(0.005)
        self._staged.is_held = True
        for number, count in enumerate(plan.losses):
            yield Sleep(REPAIR_S if number else 0.0)
            for node in sorted(world.blocks.histories[name].sound)[:count]:
                world.log(f"*** n{node} is lost with {name}")
                world.end(node, disk_lost=True)
                self._count("nodes lost")
        self._staged.is_held = False

    def _find_target(self) -> str | None:
        """Return the name of the block to target, or None before the planned moment."""
        plan = self._losses
        histories = self.world.blocks.histories
        stored = [name for name, history in histories.items() if history.acknowledged]
        if not stored:
            return None
        job_id = self._cluster.spec.job_id
        (prefix,) = names.stage_prefixes(job_id, (), [plan.stage])
        if plan.saves:
            # Target a saved file as soon as its first copy exists.
            return next((n for n, one in histories.items() if "/saved." in n and one.sound), None)
        has_come = {
            "during": True,
            "between": names.stage_end(job_id, self._cluster.last_epoch, plan.stage) in stored,
            "next": self._staged.reading_stage > plan.stage,
        }
        parts = [name for name in stored if name.startswith(prefix) and has_come[plan.moment]]
        return parts[-1] if parts else None

    def _after_quiet(self) -> None:
        super()._after_quiet()
        stages = [run.attempt.stage for run in self._cluster.runs]
        self._require(stages == sorted(stages), f"P2: attempts began in the stages {stages}")


def run_plan(plan: LossPlan, *, readable: bool = False) -> Verdict:
    """Run the plan and return the judges' verdict."""
    with silenced_log():
        return LossRun(plan, readable).carry_out()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    description = "Run a pipeline on whole nodes that are lost. One seed decides everything."
    flags = command.parser(COMMAND, description).parse_args(arguments)
    return command.run_command(flags, _case)


def _case(seed: int, flags: argparse.Namespace) -> Case[LossPlan]:
    return Case(
        f"{COMMAND} --seed {seed}", draw_plan(seed), partial(run_plan, readable=flags.trace)
    )


if __name__ == "__main__":
    sys.exit(main())
