"""A function gets an iterator's item as it was when it was yielded."""

import dataclasses
import itertools

from map_reduce import ServerInterface, reducers

COUNT = 40


@dataclasses.dataclass
class Position:
    step: int


def refilled_list():
    batch = []
    for number in range(COUNT):
        batch[:] = number, number + 1
        yield batch


def changed_part():
    settings = {}
    for number in range(COUNT):
        settings["temperature"] = number
        yield "question", settings


def changed_object():
    position = Position(0)
    for _ in range(COUNT):
        position.step += 1
        yield position


with ServerInterface("embedded", slots=1, quiet=True) as server:
    for items in refilled_list, changed_part, changed_object:
        name = items.__name__
        print(name, "loop", *server.map(repr, items()))
        print(name, "calls", *server.map(repr, items(), retry=2))
        print(name, "pipeline", *server.read(items()).map(repr))
        job = server.startup(items(), lambda at, item: [(at, repr(item))], reducers.first)
        print(name, "job", sorted(job.result().items()))

    groups = itertools.groupby(range(3 * COUNT), lambda number: number // 3)
    print("groups", *server.map(lambda group: sum(group[1]), groups))
    twins = ([[number]] * 2 for number in range(COUNT))
    print("shared parts", *server.map(lambda pair: pair[0] is pair[1], twins))
    functions = ({"get": lambda number=number: number} for number in range(COUNT))
    print("lambdas", *server.map(lambda item: item["get"](), functions))
    originals = [[number] for number in range(COUNT)]
    print("the script keeps its items", *server.map(list.pop, iter(originals)), originals)
