"""Checks whether a history of operations on one record is linearizable.

The algorithm is from Wing and Gong ("Testing and verification for concurrent objects", 1993). It
searches for an order of the operations in which each takes effect between its call and its return,
and each result matches a sequential register. Lowe's improvement ("Testing for linearizability",
2017) memoizes the visited (applied operations, value) states, so that none is explored twice.

An operation with an unknown outcome has no return. It can take effect at any time after its call,
or never.

Four rules prune the search, without losing any solution:

- If an eligible operation is read-only and has the correct result, it is applied next.
- An operation with an unknown outcome is skipped at points where it would change nothing.
- Identical operations with unknown outcomes are interchangeable, so only one of them is tried next.
- A state is abandoned if a result requires a value that no remaining operation can produce.

The register holds a number, which is initially 0. The operations are::

    read               result: the value
    write (new)        result: ignored
    cas (old, new)     result: whether the value was old, in which case it is now new
    add (amount)       result: the value afterwards; the amount must be positive
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

NEVER = 1 << 62


@dataclass(frozen=True)
class Operation:
    """One operation on the register, with the times of its call and its return.

    Times can be any increasing numbers, and equal times count as simultaneous.

    ``place`` is a hint for the operation's position in the linearization. The search tries the
    hinted order first, so a correct hint speeds it up. A wrong hint cannot make an invalid history
    pass.
    """

    kind: str
    arguments: tuple[int, ...]
    called: int
    returned: int = NEVER
    result: int | bool | None = None
    place: int = 0

    def __str__(self) -> str:
        arguments = ", ".join(map(str, self.arguments))
        if self.returned == NEVER:
            return f"{self.kind}({arguments}) called {self.called}, outcome unknown"
        return f"{self.kind}({arguments}) = {self.result}, {self.called} to {self.returned}"


def apply_operation(value: int, operation: Operation) -> int | None:
    """Return the value after the operation, or None if its result contradicts ``value``."""
    known = operation.returned != NEVER
    arguments = operation.arguments
    result = operation.result
    match operation.kind:
        case "read":
            return value if not known or result == value else None
        case "write":
            return arguments[0]
        case "cas":
            done = value == arguments[0]
            if known and result != done:
                return None
            return arguments[1] if done else value
        case _:
            value += arguments[0]
            return value if not known or result == value else None


def find_violation(history: Sequence[Operation]) -> str | None:
    """Return None if the history is linearizable, or else describe where the search got stuck."""
    operations = sorted(history, key=lambda o: (o.called, o.returned))
    needed = 0
    for index, operation in enumerate(operations):
        if operation.returned != NEVER:
            needed |= 1 << index
    tried = {(0, 0)}
    todo = [(0, 0)]
    best = (0, 0)
    while todo:
        done, value = todo.pop()
        if done & needed == needed:
            return None
        if done.bit_count() > best[0].bit_count():
            best = (done, value)
        for state in _successors(operations, done, value):
            if state not in tried:
                tried.add(state)
                if _is_feasible(operations, *state):
                    todo.append(state)
    stuck = "; ".join(
        str(operations[index]) for index in _list_eligible_operations(operations, best[0])
    )
    return f"not linearizable: with the value {best[1]} none of these can come next: {stuck}"


def _successors(operations: Sequence[Operation], done: int, value: int) -> list[tuple[int, int]]:
    """Return the successor states as (applied operations, value), with the most likely last."""
    alike: set[tuple[str, tuple[int, ...]]] = set()
    steps = []
    for index in _list_eligible_operations(operations, done):
        operation = operations[index]
        following = apply_operation(value, operation)
        if operation.returned == NEVER:
            kind = (operation.kind, operation.arguments)
            if following == value or kind in alike:
                continue
            alike.add(kind)
        elif following == value and _is_read_only(operation):
            return [(done | 1 << index, value)]
        if following is not None:
            steps.append((done | 1 << index, following))
    return steps[::-1]


def _is_read_only(operation: Operation) -> bool:
    """Return whether the operation leaves the value unchanged at any position in the order.

    A write of the current value does not qualify, because it might be needed at a later position.
    """
    return operation.kind == "read" or (operation.kind == "cas" and not operation.result)


def _is_feasible(operations: Sequence[Operation], done: int, value: int) -> bool:
    """Return whether the remaining operations can still produce every value that they observe."""
    wanted: set[int] = set()
    producible = {value}
    # The total amount of the additions whose outcome is unknown.
    spare = 0
    for index in range(_first_remaining(done), len(operations)):
        if done >> index & 1:
            continue
        operation = operations[index]
        known = operation.returned != NEVER
        arguments = operation.arguments
        match operation.kind:
            case "read":
                if known and operation.result is not None:
                    wanted.add(operation.result)
            case "write":
                producible.add(arguments[0])
            case "cas":
                if not known or operation.result:
                    producible.add(arguments[1])
                if known and operation.result:
                    wanted.add(arguments[0])
            case _:
                if known and operation.result is not None:
                    wanted.add(operation.result - arguments[0])
                    producible.add(operation.result)
                else:
                    spare += arguments[0]
    missing = wanted - producible
    return all(
        any(0 < needed_value - low <= spare for low in producible) for needed_value in missing
    )


def _first_remaining(done: int) -> int:
    """Return the index of the lowest unset bit, which is the first unapplied operation."""
    return (~done & (done + 1)).bit_length() - 1


def _list_eligible_operations(operations: Sequence[Operation], done: int) -> list[int]:
    """Return the indices of the operations that are eligible to take effect next.

    An operation is eligible if it was called before any remaining operation returned. The indices
    are sorted by position hint and then by return time, which is the most likely order.
    """
    first_return = NEVER
    candidates = []
    for index in range(_first_remaining(done), len(operations)):
        if done >> index & 1:
            continue
        operation = operations[index]
        if operation.called > first_return:
            break
        first_return = min(first_return, operation.returned)
        candidates.append(index)
    candidates = [i for i in candidates if operations[i].called <= first_return]
    return sorted(candidates, key=lambda i: (operations[i].place, operations[i].returned))
