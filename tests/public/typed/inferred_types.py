"""Valid programs, and the types that checkers infer in them."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from typing_extensions import assert_type

from map_reduce import (
    Csv,
    Files,
    JobHandle,
    JsonLines,
    Options,
    Parquet,
    ServerInterface,
    TextRecords,
    WholeFiles,
    maps,
    reducers,
)

server = ServerInterface()
lines = ["a b", "b"]
Counts = JobHandle[str, int]


def words(number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


def mean(key: object, values: Sequence[float]) -> float:
    return sum(values) / len(values)


def swap(word: str, count: int) -> Iterator[tuple[int, str]]:
    yield count, word


def join(key: int, texts: Iterable[str]) -> str:
    return " ".join(texts)


def cities(number: int, row: dict[str, str]) -> Iterator[tuple[str, int]]:
    yield row["city"], 1


def cells(number: int, row: list[str]) -> Iterator[tuple[str, int]]:
    yield row[0], 1


def sizes(path: str, data: bytes) -> Iterator[tuple[str, int]]:
    yield path, len(data)


def pairs_as_lists(number: int, line: str) -> list[list[str | int]]:
    return [[line, 1]]


def results() -> None:
    job = server.startup(lines, words, total, total, name="words", options=Options(), sort=True)
    assert_type(job, Counts)
    assert_type(job.result(), dict[str, int])
    assert_type(job.stream(), Iterator[tuple[str, int]])
    assert_type(job.broadcast(), Mapping[str, int])
    assert_type(job.state, Literal["waiting", "map", "reduce", "done", "failed", "cancelled"])
    assert_type(server.await_results(job), dict[str, int])
    assert_type(server.await_results(), dict[Any, Any])
    assert_type(server.startup(lines, words, mean), JobHandle[str, float])
    server.startup(lines, pairs_as_lists, total)


async def awaited(job: Counts) -> None:
    async def ask(number: int, line: str) -> list[tuple[str, int]]:
        return [(line, 1)]

    assert_type(server.startup(lines, ask, total), Counts)
    assert_type(await job, dict[str, int])
    first, _ = await asyncio.gather(job, job)
    assert_type(first, dict[str, int])


def inputs(job: Counts, any_files: Files, flag: bool) -> None:
    assert_type(server.startup(iter(lines), words, total), Counts)
    assert_type(server.startup("logs/*", words, total), Counts)
    assert_type(server.startup(Path("a"), words, total), Counts)
    assert_type(server.startup([Path("a")], words, total), Counts)
    assert_type(server.startup(Files("a"), words, total), Counts)
    assert_type(server.startup(TextRecords("a", begin=">"), words, total), Counts)
    assert_type(server.startup(Csv("a", separator=";"), cities, total), Counts)
    assert_type(server.startup(Csv("a", header=["city"]), cities, total), Counts)
    assert_type(server.startup(Csv("a", header=False), cells, total), Counts)
    assert_type(server.startup(Csv("a", header=flag), cells, total), Counts)
    assert_type(server.startup(JsonLines("a"), cities, total), Counts)
    assert_type(server.startup(Parquet("a"), cities, total), Counts)
    assert_type(server.startup(WholeFiles("a", binary=True), sizes, total), Counts)
    assert_type(server.startup(server.dataset(lines), words, total), Counts)
    assert_type(server.startup({"a": 1}, swap, join), JobHandle[int, str])
    assert_type(server.startup(job, swap, join), JobHandle[int, str])
    assert_type(server.startup([job, job], swap, join), JobHandle[int, str])
    assert_type(server.startup([job, {"a": 1}], swap, join), JobHandle[int, str])
    assert_type(server.startup([Files("a"), "b"], words, total), Counts)
    assert_type(server.startup([Csv("a"), JsonLines("b")], cities, total), Counts)
    server.startup(any_files, cities, total)


class Table:
    """A table that iterates over its column names, like a pandas DataFrame."""

    columns = ("city",)

    def __iter__(self) -> Iterator[str]:
        return iter(self.columns)

    def __getitem__(self, name: str) -> list[int]:
        return []


def frames() -> None:
    assert_type(server.startup(Table(), cities, total), Counts)


def ready_made() -> None:
    assert_type(server.startup(lines, maps.words, reducers.count).result()["a"], int)
    assert_type(server.startup(lines, maps.words, total), Counts)
    assert_type(server.startup(lines, words, reducers.sum).result()["a"], Any)
    server.startup(lines, words, reducers.top(3))
    server.startup(Csv("a"), maps.fields("city", number="amount"), reducers.mean)
    server.startup("a", maps.matches("error"), reducers.count)
    several = server.startup(lines, words, {"n": reducers.count, "mean": reducers.mean})
    assert_type(several.result(), dict[str, dict[str, Any]])


def lambdas(job: Counts) -> None:
    counts = server.startup(lines, lambda n, s: [(w, 1) for w in s.split()], lambda w, c: sum(c))
    print(counts.result()["a"] + 1)
    server.startup(range(9), lambda n, item: [(item % 2, item)], lambda key, items: max(items))
    server.startup("a", lambda n, line: [(line.upper(), n)], reducers.first)
    server.startup(Csv("a"), lambda n, row: [(row["city"], float(row["amount"]))], reducers.sum)
    server.startup(job, lambda word, count: [(count + 1, word.upper())], lambda n, w: sorted(w))
    server.startup([job, job], lambda word, count: [(word, count + 1)], total)
    server.startup([job, {"a": 1}], lambda word, count: [(word, count + 1)], total)
    server.startup([("a", 1)], lambda n, pair: [pair], lambda key, values: values[-1])
    server.startup(lines, lambda n, line: [], lambda key, values: None)


def bare_annotations(format: str) -> JobHandle:
    kinds: list[Files] = [Files("a"), Csv("a"), WholeFiles("a")]
    table: Csv = Csv("a", header=False)
    server.startup([*kinds, table], maps.lines, reducers.count)
    return server.startup(lines, words, total, save_as=format)


async def fetch_length(text: str) -> int:
    return len(text)


lengths = server.map(fetch_length, lines, concurrency=4)
assert_type(next(lengths), int)
lengths.close()
assert_type(list(server.map(str.upper, lines, ordered=False)), list[str])
