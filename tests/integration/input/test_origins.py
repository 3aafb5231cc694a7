"""``origin()`` returns the current record's source inside ``map``, for every input type."""

from __future__ import annotations

import gzip
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Csv, Files, JsonLines, Options, ServerInterface, origin, reducers
from map_reduce.errors import CombineError, ReduceError


def where(key: Any, value: Any) -> list[tuple[Any, Any]]:
    return [(tuple(origin()), 1)]


def where_lazily(key: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    yield tuple(origin()), 1
    yield tuple(origin()), 1


def where_with_a_bad_one(key: Any, value: Any) -> list[tuple[Any, Any]]:
    if "4" in str(value):
        raise ValueError
    return [(tuple(origin()), value)]


def total(key: Any, values: list[Any]) -> Any:
    return sum(values)


def as_list(key: Any, values: list[Any]) -> Any:
    return list(values)


def how_many(key: Any, values: list[Any]) -> int:
    return len(values)


def test_origin_is_empty_outside_job():
    assert origin() == ("", 0)


@pytest.fixture
def names(tmp_path: Path) -> list[str]:
    """A file with several splits, a compressed file, and two small files that share a split."""
    (tmp_path / "a.txt").write_text(("some line " * 10 + "\n") * 30_000)
    (tmp_path / "b.gz").write_bytes(gzip.compress(b"1\n2\n"))
    for name in ("c.txt", "d.txt"):
        (tmp_path / name).write_text("1\n2\n")
    return [str(tmp_path / name) for name in ("a.txt", "b.gz", "c.txt", "d.txt")]


@pytest.mark.long
@pytest.mark.parametrize(
    ("map_", "reduce", "how", "times"),
    [
        pytest.param(where, how_many, {}, 1, id="lists"),
        pytest.param(where, reducers.sum, {}, 1, id="sums"),
        pytest.param(where, reducers.count, {}, 1, id="counts"),
        pytest.param(where, total, {"combine": total}, 1, id="combined"),
        pytest.param(where, reducers.sum, {"sort": True}, 1, id="sorted"),
        pytest.param(where, as_list, {"sort": True}, [1], id="sorted lists"),
        pytest.param(where_lazily, reducers.sum, {}, 2, id="generators"),
    ],
)
def test_origin_gives_file_name_and_line_number(
    server: ServerInterface,
    names: list[str],
    map_: Callable[[Any, Any], Any],
    reduce: Any,
    how: dict[str, Any],
    times: Any,
):
    results = server.startup(Files(*names), map_, reduce, **how).result()
    lines = [(names[0], 30_000), *((name, 2) for name in names[1:])]
    assert results == {(name, number): times for name, count in lines for number in range(count)}
    if how.get("sort"):
        assert list(results) == sorted(results)


def test_origin_gives_line_numbers_for_csv_and_json_lines(server: ServerInterface, tmp_path: Path):
    table, events = str(tmp_path / "a.csv"), str(tmp_path / "b.jsonl")
    Path(table).write_text('city,note\nRome,"a\nb"\nOslo,\n')
    Path(events).write_text("1\n\n2\n")
    assert set(server.startup(Csv(table), where, reducers.sum).result()) == {(table, 1), (table, 3)}
    results = server.startup(JsonLines(events), where, reducers.sum).result()
    assert set(results) == {(events, 0), (events, 2)}


@pytest.mark.long
def test_origin_gives_index_for_items_and_none_for_job_results(server: ServerInterface):
    numbers = {("", number): 1 for number in range(9000)}
    assert server.startup(range(9000), where, reducers.sum, sort=True).result() == numbers
    pairs = {f"key {number}": number for number in range(9000)}
    assert server.startup(pairs, where, reducers.sum, sort=True).result() == numbers
    with server.dataset(range(9000)) as stored:
        assert server.startup(stored, where, reducers.sum, sort=True).result() == numbers
    job = server.startup(["a", "b"], where, reducers.sum)
    assert server.startup(job, where, reducers.sum).result() == {("", None): 2}


def test_origin_is_correct_for_file_dataset_with_skipped_records(
    server: ServerInterface, tmp_path: Path
):
    name = str(tmp_path / "a.txt")
    Path(name).write_text("3\n4\n5\n")
    allowed = Options(on_bad_record="skip:1")
    with server.dataset(name) as stored:
        job = server.startup(stored, where_with_a_bad_one, as_list, options=allowed)
        with warns_of_skipped("1 bad record"):
            assert job.result() == {(name, 0): ["3"], (name, 2): ["5"]}


def test_origin_raises_in_reduce_and_combine(server: ServerInterface):
    def ask(key: Any, values: list[Any]) -> Any:
        return origin()

    with pytest.raises(ReduceError, match="works only inside map"):
        server.startup(["a"], where, ask).result()
    with pytest.raises(CombineError, match="works only inside map"):
        server.startup(["a", "a"], lambda key, value: [(1, 1)], total, combine=ask).result()
