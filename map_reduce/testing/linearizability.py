"""Checks whether a history of operations on one record is linearizable.

The method is that of Wing and Gong ("Testing and verification for concurrent objects", 1993):
find an order of the operations in which each takes effect between its call and its return, and
each result is the one that the register would have given. Lowe's improvement ("Testing for
linearizability", 2017) remembers the pairs (operations done, value) that were tried, so that
none is tried twice. Only positive amounts are added.

An operation whose outcome is unknown has no return: it can take effect at any time after its
call, or never.

Four rules shorten the search; each only leaves out orders for which there is an equivalent one:

- An operation that can come next, never changes anything and has the right result comes next.
- An operation with unknown outcome is left out where it would change nothing.
- Of two equal operations with unknown outcome, the one that was called first comes first.
- If a result needs a value that no remaining operation can produce, this order fails.

The value is a number, 0 at first. The operations::

    read               result: the value
    write (new)        result: ignored
    cas (old, new)     result: whether the value was old; if so it is new now
    add (amount)       result: the value afterwards
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

NEVER = 1 << 62


@dataclass(frozen=True)
class Operation:
    """One call. Times are any increasing numbers; equal times count as simultaneous.

    ``place`` is a guess of the operation's position in the order. The search tries it first, so a
    right guess makes it short; a wrong one cannot make a wrong history right.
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
    """Return the value after the operation; None if ``value`` does not lead to its result."""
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
    """Return None if the history is linearizable; otherwise describe where the best order gets
    stuck."""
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
        for state in _steps(operations, done, value):
            if state not in tried:
                tried.add(state)
                if _is_feasible(operations, *state):
                    todo.append(state)
    stuck = "; ".join(str(operations[index]) for index in _next(operations, best[0]))
    return f"not linearizable: with the value {best[1]} none of these can come next: {stuck}"


def _steps(operations: Sequence[Operation], done: int, value: int) -> list[tuple[int, int]]:
    """Return the possible next pairs (operations done, value), the most likely last."""
    alike: set[tuple[str, tuple[int, ...]]] = set()
    steps = []
    for index in _next(operations, done):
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
    """Whether the operation changes nothing, at any place in the order. A write of the present
    value does not count, because a later place may need it."""
    return operation.kind == "read" or (operation.kind == "cas" and not operation.result)


def _is_feasible(operations: Sequence[Operation], done: int, value: int) -> bool:
    """Whether the remaining operations can still produce all values that results need."""
    wanted: set[int] = set()
    producible = {value}
    spare = 0  # number of additions with unknown outcome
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
    """Return the lowest bit that is not set."""
    return (~done & (done + 1)).bit_length() - 1


def _next(operations: Sequence[Operation], done: int) -> list[int]:
    """Return the operations that can take effect next: called before any remaining one has
    returned.

    They are in the order of their places, then of their returns, which is the most likely order.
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
