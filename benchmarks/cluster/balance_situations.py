"""The situations of ``cluster/balance``.

To add one, write a function with ``@situation``. It receives an empty folder for its files, and
returns three programs with equal results, so sort any result whose order is unspecified. Its calls
of ``work`` and ``quick_work`` should add up to about 80 seconds, which is 2 seconds for each slot.
The benchmark derives the ideal time from the calls that the loop makes.

Dask gets four partitions per slot. A small intermediate result passes through the script to be
partitioned evenly again, because ``Bag.repartition`` would preserve its skew.
"""

from __future__ import annotations

import gzip
import math
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing
from operator import add, itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from cluster.balance_work import quick_work, work
from map_reduce import JsonLines, ServerInterface, Sql, reducers

PARTITIONS = 160
QUICK_RECORDS = 160_000

Row = dict[str, Any]
Group = tuple[int, list[Row]]


class Programs(NamedTuple):
    """The same job as a plain loop, with map-reduce, and with the module ``dask.bag``."""

    loop: Callable[[], object]
    ours: Callable[[ServerInterface], object]
    dask: Callable[[Any], object]


Situation = Callable[[Path], Programs]
SITUATIONS: dict[str, Situation] = {}


def situation(function: Situation) -> Situation:
    SITUATIONS[function.__name__] = function
    return function


def spread(bag: Any, items: Iterable[Any]) -> Any:
    """Return a Dask bag of the items, in partitions of equal length."""
    listed = list(items)
    return bag.from_sequence(listed, partition_size=math.ceil(len(listed) / PARTITIONS))


def groups_by_loop(rows: Iterable[Row]) -> list[Group]:
    groups = defaultdict(list)
    for row in rows:
        groups[row["key"]].append(row)
    return list(groups.items())


def groups_by_dask(bag: Any, rows: list[Row]) -> Any:
    return bag.from_sequence(rows, npartitions=5).groupby(itemgetter("key"), shuffle="tasks")


def keyed_rows(count: int, keys: int) -> list[Row]:
    return [{"id": number, "key": number % keys} for number in range(count)]


def write_numbers(path: Path) -> str:
    """Write a line for each quick record. The extension ``.gz`` selects compression."""
    data = "".join(f"{number}\n" for number in range(QUICK_RECORDS)).encode()
    path.write_bytes(gzip.compress(data, 1) if path.suffix == ".gz" else data)
    return str(path)


def parse_number(line: str) -> int:
    number = int(line)
    quick_work(number)
    return number


def numbers_by_loop() -> list[int]:
    return [parse_number(str(number)) for number in range(QUICK_RECORDS)]


def numbers_by_dask(bag: Any, path: str) -> Any:
    return bag.read_text(path).repartition(npartitions=PARTITIONS).map(parse_number)


def enrich(row: Row) -> tuple[int, int]:
    work(0.04)
    return row["id"], row["key"]


def map_programs(function: Callable[[int], int], items: range) -> Programs:
    return Programs(
        loop=lambda: [function(item) for item in items],
        ours=lambda server: server.read(items).map(function).collect(),
        dask=lambda bag: spread(bag, items).map(function).compute(),
    )


@situation
def even_map(folder: Path) -> Programs:
    """All items take equally long."""

    def square(number: int) -> int:
        work(0.04)
        return number * number

    return map_programs(square, range(2000))


@situation
def skewed_map(folder: Path) -> Programs:
    """The last twentieth of the items has three quarters of the work."""

    def square(number: int) -> int:
        work(0.3 if number >= 3800 else 0.005)
        return number * number

    return map_programs(square, range(4000))


@situation
def startup_on_gzip(folder: Path) -> Programs:
    """``startup`` reads one gzip file, and its map function is quick."""
    path = write_numbers(folder / "numbers.txt.gz")

    def emit(position: int, line: str) -> list[tuple[int, int]]:
        return [(parse_number(line) % 50, 1)]

    def total(key: int, counts: list[int]) -> int:
        return sum(counts)

    return Programs(
        loop=lambda: dict(Counter(number % 50 for number in numbers_by_loop())),
        ours=lambda server: dict(server.startup(path, emit, total).result()),
        dask=lambda bag: dict(numbers_by_dask(bag, path).map(lambda n: n % 50).frequencies()),
    )


@situation
def saved_aggregate(folder: Path) -> Programs:
    """Quick steps precede an aggregate that is saved to a folder."""
    path = write_numbers(folder / "numbers.txt.gz")
    output = folder / "summary"

    def ours(server: ServerInterface) -> object:
        rows = server.read(path).map(lambda line: {"key": parse_number(line) % 50})
        rows.aggregate("key", count=reducers.count).save(output, "jsonl")
        return {row["key"]: row["count"] for row in server.read(JsonLines(output)).collect()}

    def dask(bag: Any) -> object:
        counts = numbers_by_dask(bag, path).map(lambda number: number % 50).frequencies()
        files = counts.map(lambda pair: f"{pair[0]} {pair[1]}").to_textfiles(f"{output}/*.txt")
        return dict(bag.read_text(files).map(lambda line: tuple(map(int, line.split()))))

    return Programs(lambda: dict(Counter(n % 50 for n in numbers_by_loop())), ours, dask)


@situation
def reduce_small_file(folder: Path) -> Programs:
    """Quick steps on a file of one megabyte precede ``reduce`` with the user's function."""
    path = write_numbers(folder / "numbers.txt")
    return Programs(
        loop=lambda: sum(numbers_by_loop()),
        ours=lambda server: server.read(path).map(parse_number).reduce(lambda a, b: a + b),
        dask=lambda bag: numbers_by_dask(bag, path).fold(add).compute(),
    )


@situation
def large_group(folder: Path) -> Programs:
    """One group has 70 % of the rows. ``flat_map`` and a slow step follow."""
    rows = [{"id": number, "key": 0 if number % 10 < 7 else number % 100} for number in range(2000)]

    def members(group: Group) -> list[Row]:
        return group[1]

    def ours(server: ServerInterface) -> object:
        flattened = server.read(rows).group_by("key").flat_map(members)
        return sorted(flattened.map(enrich).collect())

    def dask(bag: Any) -> object:
        flattened = groups_by_dask(bag, rows).map(members).flatten()
        return sorted(spread(bag, flattened).map(enrich))

    return Programs(lambda: [enrich(row) for row in rows], ours, dask)


@situation
def long_lists(folder: Path) -> Programs:
    """``flat_map`` turns each of two items into a long list, and a slow step follows."""

    def list_rows(key: int) -> list[Row]:
        return [{"id": number, "key": key} for number in range(1000)]

    return Programs(
        loop=lambda: [enrich(row) for key in (0, 1) for row in list_rows(key)],
        ours=lambda server: server.read([0, 1]).flat_map(list_rows).map(enrich).collect(),
        dask=lambda bag: (
            spread(bag, spread(bag, [0, 1]).map(list_rows).flatten()).map(enrich).compute()
        ),
    )


@situation
def query_to_table(folder: Path) -> Programs:
    """The rows of a query pass through a slow step into a table."""
    source, target = folder / "source.db", folder / "target.db"
    query = "select id from items order by id"

    def store(path: Path, rows: Iterable[Row]) -> None:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("create table items (id integer)")
            database.executemany("insert into items values (:id)", rows)

    def load(path: Path) -> list[Row]:
        with closing(sqlite3.connect(path)) as database:
            return [{"id": number} for (number,) in database.execute(query)]

    def double(row: Row) -> Row:
        work(0.04)
        return {"id": 2 * row["id"]}

    def ours(server: ServerInterface) -> object:
        rows = server.read(Sql(f"sqlite:///{source}", query))
        rows.map(double).to_sql(f"sqlite:///{target}", "items")
        return load(target)

    def dask(bag: Any) -> object:
        store(target, spread(bag, load(source)).map(double))
        return load(target)

    store(source, ({"id": number} for number in range(2000)))
    return Programs(lambda: [double(row) for row in load(source)], ours, dask)


@situation
def step_after_aggregate(folder: Path) -> Programs:
    """A slow step runs on each row of an aggregate."""
    rows = keyed_rows(20_000, keys=2000)

    def describe(key: int, count: int) -> tuple[int, int]:
        work(0.04)
        return key, count

    def ours(server: ServerInterface) -> object:
        counts = server.read(rows).aggregate("key", count=reducers.count)
        return sorted(counts.map(lambda row: describe(row["key"], row["count"])).collect())

    def dask(bag: Any) -> object:
        counts = bag.from_sequence(rows, npartitions=5).pluck("key").frequencies()
        return sorted(spread(bag, counts).starmap(describe))

    return Programs(
        lambda: [describe(key, len(group)) for key, group in groups_by_loop(rows)], ours, dask
    )


@situation
def slow_node_in_reduce(folder: Path) -> Programs:
    """One node needs ten times as long for each key of a reduce."""
    rows = keyed_rows(13_000, keys=1300)

    def total(key: int, group: list[Row]) -> int:
        work(0.05, depends_on_node=True)
        return sum(row["id"] for row in group)

    def ours(server: ServerInterface) -> object:
        pairs = server.read(rows).map(lambda row: (row["key"], row))
        return dict(pairs.reduce_by_key(total).collect())

    def dask(bag: Any) -> object:
        groups = spread(bag, groups_by_dask(bag, rows))
        return dict(groups.starmap(lambda key, group: (key, total(key, group))))

    return Programs(
        lambda: {key: total(key, group) for key, group in groups_by_loop(rows)}, ours, dask
    )


@situation
def few_slow_groups(folder: Path) -> Programs:
    """There is one slow group for each slot, so any two on the same slot double the time."""
    rows = keyed_rows(4000, keys=40)

    def fit(group: Group) -> tuple[int, int]:
        work(2.0)
        return group[0], len(group[1])

    return Programs(
        loop=lambda: dict(map(fit, groups_by_loop(rows))),
        ours=lambda server: dict(server.read(rows).group_by("key").map(fit).collect()),
        dask=lambda bag: dict(spread(bag, groups_by_dask(bag, rows)).map(fit)),
    )
