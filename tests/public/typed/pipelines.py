"""The types of items flow through the steps of a pipeline."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from typing_extensions import assert_type

from map_reduce import (
    Csv,
    Files,
    JobHandle,
    Pipeline,
    PipelineHandle,
    ServerInterface,
    maps,
    reducers,
)

server = ServerInterface()


class Frame:
    """A table that iterates over its column names, like a pandas DataFrame."""

    def __init__(self, data: object) -> None:
        self.columns, self.shape = ["a"], (1, 1)

    def __iter__(self) -> Iterator[str]:
        return iter(self.columns)


Row = dict[str, Any]


def length(text: str) -> int:
    return len(text)


def halve(number: int) -> float:
    return number / 2


def words(line: str) -> Iterator[str]:
    yield from line.split()


def lengths(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


def mean(word: str, counts: list[int]) -> float:
    return sum(counts) / len(counts)


def longest(word: str, texts: list[str]) -> str:
    return max(texts, key=len)


def flow(texts: Pipeline[str]) -> None:
    assert_type(texts.limit(3).persist(), Pipeline[str])
    assert_type(texts.reduce(lambda left, right: left + right), str)
    assert_type(texts.map(length).reduce(lambda left, right: left + right, initial=0), int)
    assert_type(texts.reduce(lambda total, text: total + len(text), initial=0), int)
    assert_type(texts.reduce(lambda left, right: left + right, associative=True), str)


def ready_made_maps(texts: Pipeline[str], rows: Pipeline[Row]) -> None:
    assert_type(texts.flat_map(Frame), Pipeline[Any])
    assert_type(texts.map_batches(Frame), Pipeline[Any])
    assert_type(texts.flat_map(maps.words), Pipeline[tuple[str, int]])
    assert_type(texts.flat_map(maps.matches("a")), Pipeline[tuple[str, int]])
    assert_type(rows.flat_map(maps.fields("city")), Pipeline[tuple[Any, Any]])
    assert_type(rows.map(maps.fields("city")), Pipeline[tuple[Any, Any]])
    rows.flat_map(maps.words)  # wrong


def inputs(job: JobHandle[str, int], started: PipelineHandle[int], texts: Pipeline[str]) -> None:
    assert_type(server.read([1, 2]), Pipeline[int])
    assert_type(server.read(["a", "b"]), Pipeline[str])
    assert_type(server.read("logs/*"), Pipeline[Any])
    assert_type(server.read([Path("a")]), Pipeline[Any])
    assert_type(server.read(Csv("a")), Pipeline[Row])
    assert_type(server.read([Files("a"), Files("b")]), Pipeline[str])
    assert_type(server.read({"a": 1}), Pipeline[tuple[str, int]])
    assert_type(server.read(job), Pipeline[tuple[str, int]])
    assert_type(server.read([job, job]), Pipeline[tuple[str, int]])
    assert_type(server.read(started), Pipeline[int])
    assert_type(server.read(texts), Pipeline[str])
    assert_type(server.read([texts, texts]), Pipeline[str])


def steps(texts: Pipeline[str], numbers: Pipeline[int], rows: Pipeline[Row]) -> None:
    assert_type(texts.map(length).map(halve), Pipeline[float])
    assert_type(texts.map(lambda text: text.split()), Pipeline[list[str]])
    assert_type(texts.filter(length).sample(0.5).distinct().sort(length), Pipeline[str])
    assert_type(texts.flat_map(words).rebalance(), Pipeline[str])
    assert_type(texts.map_batches(lengths), Pipeline[int])
    assert_type(texts.concat(numbers), Pipeline[str | int])
    assert_type(texts.group_by(length), Pipeline[tuple[int, list[str]]])
    assert_type(rows.group_by(["a", "b"]), Pipeline[tuple[Any, list[Row]]])
    assert_type(texts.map_groups(length, lengths), Pipeline[int])
    assert_type(rows.map_groups("a", lambda group: group[:2]), Pipeline[Row])
    assert_type(rows.map_groups("a", lambda frame: frame.head(), format="pandas"), Pipeline[Any])
    assert_type(texts.select(size=length).assign(half=lambda row: row["size"] / 2), Pipeline[Row])
    assert_type(texts.aggregate(length, n=reducers.count, m=(length, mean)), Pipeline[Row])
    assert_type(rows.aggregate({"a": "b"}, total=("c", reducers.sum)), Pipeline[Row])
    assert_type(rows.select("a", b="c").sort(["a", "b"], [True, False]), Pipeline[Row])
    assert_type(texts.count_by(), Pipeline[tuple[str, int]])
    assert_type(texts.count_by(length), Pipeline[tuple[int, int]])
    pairs = texts.map(lambda text: (text, len(text)))
    assert_type(pairs.map_values(lambda count: count / 2), Pipeline[tuple[str, float]])
    assert_type(pairs.fold_by_key(lambda a, b: a + b), Pipeline[tuple[str, int]])
    assert_type(pairs.reduce_by_key(mean), Pipeline[tuple[str, float]])
    assert_type(pairs.reduce_by_key(reducers.count), Pipeline[tuple[str, int]])
    assert_type(pairs.reduce_by_key({"n": reducers.count}), Pipeline[tuple[str, dict[str, Any]]])
    pairs.reduce_by_key(lambda word, counts: sum(counts))
    pairs.reduce_by_key({"total": reducers.sum, "median": reducers.median})


def joins(rows: Pipeline[Row], texts: Pipeline[str]) -> None:
    assert_type(rows.join(texts, left_on="a", right_on=length), Pipeline[tuple[Row, str]])
    assert_type(rows.join(texts, on=len, how="left"), Pipeline[tuple[Row, str | None]])
    assert_type(rows.join(texts, on=len, how="right"), Pipeline[tuple[Row | None, str]])
    assert_type(rows.join(texts, on=len, how="outer"), Pipeline[tuple[Row | None, str | None]])
    assert_type(rows.join(texts, on=len, how="anti"), Pipeline[Row])
    assert_type(rows.join(rows, on="a", how="left", merge=True), Pipeline[dict[str, Any]])


def calls(texts: Pipeline[str]) -> None:
    async def ask(text: str) -> list[int]:
        return [len(text)]

    async def stream(texts: object) -> AsyncIterator[float]:
        yield 1.0

    assert_type(texts.map(length, concurrency=5, rate="1/s", retry=2), Pipeline[int])
    assert_type(texts.map(ask), Pipeline[list[int]])
    assert_type(texts.filter(ask), Pipeline[str])
    assert_type(texts.flat_map(ask), Pipeline[int])
    assert_type(texts.map_batches(stream), Pipeline[float])


def writes(texts: Pipeline[str]) -> None:
    def total(receipts: list[list[int]]) -> int:
        return sum(map(sum, receipts))

    assert_type(texts.write(lengths, size=10), list[list[int]])
    assert_type(texts.write(lengths, commit=total), int)
    assert_type(texts.write(Frame, format="pandas"), list[Frame])
    assert_type(texts.write(lengths, format="arrow", commit=total), int)


async def actions(texts: Pipeline[str]) -> None:
    assert_type(texts.collect(), list[str])
    assert_type(list(texts), list[str])
    assert_type(texts.take(5) + texts.top(5, key=length), list[str])
    assert_type(texts.count(), int)
    assert_type(texts.start().result(), list[str])
    assert_type(await texts.start(), list[str])


def mistakes(texts: Pipeline[str], numbers: Pipeline[int]) -> None:
    texts.map(halve)  # wrong
    texts.map(length).map(length)  # wrong
    texts.map(mean)  # wrong
    texts.map(lambda text: text.real)  # wrong
    texts.filter(halve)  # wrong
    texts.flat_map(length)  # wrong
    numbers.map_batches(lengths)  # wrong
    texts.group_by(halve)  # wrong
    numbers.map_groups(halve, lengths)  # wrong
    texts.count_by(halve)  # wrong
    texts.distinct(halve)  # wrong
    texts.sort(halve)  # wrong
    texts.reduce(halve)  # wrong
    numbers.write(lengths)  # wrong
    texts.write(lengths, commit=halve)  # wrong
    texts.head(5)  # wrong
    texts.select(half=halve)  # wrong
    texts.top(1, key=halve)  # wrong
    texts.reduce_by_key(mean)  # wrong
    texts.map_values(length)  # wrong
    texts.count_by().fold_by_key(mean)  # wrong
    texts.count_by().reduce_by_key(longest)  # wrong
    texts.concat(["a"])  # wrong
    texts.join(numbers, left_on=length, right_on=length)  # wrong
    texts.join(numbers, on=length)  # wrong
    texts.join(texts, on=length, how="cross")  # wrong
    texts.join(texts, on=length, how="left").map(lambda pair: pair[1].upper())  # wrong
