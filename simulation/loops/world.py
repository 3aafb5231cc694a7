"""The state that the scripts, nodes and judges of a loop simulation share."""

from __future__ import annotations

from map_reduce.testing.virtual_cluster.world import RandomStream, Trace, VirtualTime
from simulation.loops.node import LendingNode
from simulation.loops.plan import LoopPlan
from simulation.verdict import Verdict, Violation

TRACE_LINE_LENGTH_MAX = 1500


class LoopWorld:
    """The shared state of one loop simulation: its plan, clock, trace, verdict and nodes.

    Attributes:
        nodes: the latest incarnation of each node, by node number.
        calm_s: the time by which all node outages so far are over.
    """

    def __init__(self, plan: LoopPlan, *, readable: bool) -> None:
        self.plan = plan
        self.time = VirtualTime()
        self.trace = Trace(readable)
        self.draw = RandomStream(plan.seed, "loop run")
        self.verdict = Verdict()
        self.nodes: dict[int, LendingNode] = {}
        self.calm_s = 0.0

    def draw_delay_us(self) -> int:
        return self.draw.heavy_tailed_int(1, self.plan.delay_us_max)

    def log(self, *parts: object) -> None:
        if self.trace.lines is not None:
            self.trace.log(self.time.now_us, " ".join(map(str, parts))[:TRACE_LINE_LENGTH_MAX])

    def require(self, holds: object, violation: str) -> None:
        self.verdict.checks += 1
        if not holds:
            raise Violation(violation)
