"""Check every interleaving of a small ring with the production procedures.

``small_ring.py`` defines the steps. There is no world here, because its queue and its clock would
distinguish states that have the same future. The search is breadth first, so the path to a wrong
state is as short as possible. Checked in every state: R1 to R4 and that a principal remains
(accurate verdicts), and, on demand, that rounds of stabilize without further faults make the ring
ideal.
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
    """The result of an exploration."""

    states: int = 0
    steps: int = 0
    depth: int = -1  # all states within this many steps were checked
    exhausted: bool = False
    wrong: list[str] = dataclasses.field(default_factory=list)


def explore(ring: SmallRing, states_max: int, *, healing: bool = False) -> Exploration:
    """Search breadth first until all states are seen, one is wrong, or ``states_max`` are seen."""
    findings = Exploration()
    start = ring.start()
    numbers: dict[SmallState, int] = {start: 0}  # in the order of discovery
    parents = _SearchTree()
    heals: set[SmallState] = set()
    frontier = [start]
    while frontier and len(numbers) < states_max:
        following: list[SmallState] = []
        for state in frontier:
            wrong = ring.wrong_in(state)
            if healing and not wrong and not ring.heals(state, heals):
                wrong = [f"does not heal in {HEALING_ROUNDS_MAX} rounds"]
            if wrong:
                path = [ring.in_words(label) for label in parents.labels(numbers[state])]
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
    """For each state, the state and step by which it was first found, in 12 bytes."""

    def __init__(self) -> None:
        self._parents = array("q", [-1])
        self._steps = array("H", [0])

    def add(self, parent: int, label: Label) -> None:
        step, member = label
        self._parents.append(parent)
        self._steps.append(int(step) << 8 | member)

    def labels(self, number: int) -> list[Label]:
        """The steps that lead to a state."""
        labels: list[Label] = []
        while number > 0:
            packed = self._steps[number]
            labels.append((SmallRingStep(packed >> 8), packed & 255))
            number = self._parents[number]
        return labels[::-1]
