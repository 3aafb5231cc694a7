"""An executor's results have the right classes, whenever they are read."""

import enum
import gc
from collections import namedtuple
from dataclasses import dataclass

from map_reduce import ServerInterface


class Side(enum.Enum):
    LEFT = 1


@dataclass
class Point:
    path: list
    side: Side = Side.LEFT


def move(point):
    point.path.append(1)
    return point


def make_pair(number):
    return namedtuple("Pair", "first second")(number, Point([]))


def wrap(number):
    return Box(number)


Box = namedtuple("Box", "old")
with ServerInterface("embedded", slots=2, quiet=True) as server, server.executor() as executor:
    for _ in range(3):
        print(list(executor.map(move, [Point([])] * 20)) == [Point([1])] * 20)
    print(executor.submit(make_pair, 1).result())
    unread = executor.map(wrap, range(3))
Box = namedtuple("Box", "new")
del executor, server
gc.collect()
print(list(unread))
