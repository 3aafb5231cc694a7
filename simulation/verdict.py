"""The outcome of a simulated run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from map_reduce.testing.virtual_cluster.world import World


@dataclass
class Verdict:
    """The result of a run. ``work`` counts operations and events."""

    violation: str | None = None
    digest: str = ""
    events: int = 0
    checks: int = 0
    work: Counter[str] = field(default_factory=Counter)
    lines: list[str] = field(default_factory=list)

    def close(self, world: World) -> None:
        """Take the trace of a world whose run has ended."""
        self.digest = world.trace.digest()
        self.events = world.trace.events
        self.lines = world.trace.lines or []


class Violation(Exception):
    """A condition that must always hold is false; the text says which."""
