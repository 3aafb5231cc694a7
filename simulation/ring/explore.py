"""A model checker that runs the production procedures in every interleaving of a small ring.

``small_ring.py`` defines the steps. There is no simulated world, whose queue and clock would
distinguish states that have the same future. The search is breadth-first, so a counterexample is as
short as possible.

With accurate failure detection, every state must satisfy R1 to R4 and have a principal (see
``dht/ring/invariants.py``). Optionally, the search also checks that fault-free stabilization makes
the ring ideal from every state.
"""

from __future__ import annotations

import dataclasses
from array import array
from dataclasses import dataclass

from simulation.ring.small_ring import (
    HEALING_ROUNDS_MAX,
    Label,
    SmallRing,
    SmallRingStep,
    SmallState,
)


@dataclass
class Exploration:
    """Statistics and violations from an exhaustive search of a small ring's states."""

    states: int = 0
    steps: int = 0
    # All states within this many steps of the start have been checked.
    depth: int = -1
    exhausted: bool = False
    wrong: list[str] = dataclasses.field(default_factory=list)


def explore(ring: SmallRing, states_max: int, *, healing: bool = False) -> Exploration:
    """Search breadth-first, up to the first violation or until ``states_max`` states are seen."""
    findings = Exploration()
    start = ring.start()
    numbers: dict[SmallState, int] = {start: 0}  # state -> index in order of discovery
    parents = _SearchTree()
    heals: set[SmallState] = set()
    frontier = [start]
    while frontier and len(numbers) < states_max:
        following: list[SmallState] = []
        for state in frontier:
            wrong = ring.violations_in(state)
            if healing and not wrong and not ring.heals(state, heals):
                wrong = [f"does not heal in {HEALING_ROUNDS_MAX} rounds"]
            if wrong:
                path = [ring.describe_message(label) for label in parents.labels(numbers[state])]
                findings.wrong = [*wrong, *path]
                break
            number = numbers[state]
            for label, after in ring.steps(state):
                findings.steps += 1
                if after not in numbers:
                    numbers[after] = len(numbers)
                    parents.add(number, label)
                    following.append(after)
            if len(numbers) >= states_max:
                break
        else:
            frontier = following
            findings.depth += 1
            continue
        break
    findings.states = len(numbers)
    findings.exhausted = not frontier
    return findings


class _SearchTree:
    """A compact record of the parent state and the step that first led to each state."""

    def __init__(self) -> None:
        self._parents = array("q", [-1])
        self._steps = array("H", [0])

    def add(self, parent: int, label: Label) -> None:
        step, member = label
        self._parents.append(parent)
        self._steps.append(int(step) << 8 | member)

    def labels(self, number: int) -> list[Label]:
        """Return the sequence of steps from the initial state to the state with this number."""
        labels: list[Label] = []
        while number > 0:
            packed = self._steps[number]
            labels.append((SmallRingStep(packed >> 8), packed & 255))
            number = self._parents[number]
        return labels[::-1]
