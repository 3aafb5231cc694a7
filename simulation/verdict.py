"""The outcome of a simulated run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from map_reduce.testing.virtual_cluster.world import World


@dataclass
class Verdict:
    """The outcome of a simulated run. ``work`` counts operations and events by kind."""

    violation: str | None = None
    digest: str = ""
    events: int = 0
    checks: int = 0
    work: Counter[str] = field(default_factory=Counter)
    lines: list[str] = field(default_factory=list)

    def close(self, world: World) -> None:
        """Copy the trace's digest, event count and lines from a world whose run has finished."""
        self.digest = world.trace.digest()
        self.events = world.trace.events
        self.lines = world.trace.lines or []


class Violation(Exception):
    """Raised when a simulation violates an invariant. The message describes the violation."""
