"""Jobs that use only built-in functions, over every kind of input."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from expected_warnings import warns_of_skipped
from sequential import comparable, run_sequentially

from map_reduce import Csv, Files, JsonLines, Options, ServerInterface, maps, reducers
from map_reduce.errors import MapError

pytestmark = pytest.mark.long

CITIES = ["Rome", "Oslo", "Rome", "São Paulo", "漢字", "😀", "Rome"]
REDUCERS = [
    *(reducers.sum, reducers.count, reducers.mean, reducers.min, reducers.max, reducers.top(2)),
    *(reducers.first, reducers.last, reducers.distinct, reducers.count_distinct, reducers.collect),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("tables")
    rows = [(city, number) for number, city in enumerate(CITIES * 40)]
    text = "".join(f"{city}\t{number}\n" for city, number in rows)
    (folder / "a.txt").write_text(text)
    (folder / "b.txt.gz").write_bytes(gzip.compress(text.encode()))
    (folder / "wide.txt").write_text(text, encoding="utf-16")
    (folder / "a.csv").write_text("city\tnumber\n" + text)
    objects = (json.dumps({"city": city, "number": number}) for city, number in rows)
    (folder / "a.jsonl").write_text("\n".join(objects))
    return folder


def records(text: str, times: int = 1) -> list[tuple[int, str]]:
    return [*enumerate(text.splitlines())] * times


@pytest.mark.slow
@pytest.mark.parametrize("reduce", REDUCERS, ids=repr)
def test_fields_map_matches_sequential_run_for_every_reducer_and_input(
    server: ServerInterface, folder: Path, reduce: reducers.Reducer
) -> None:
    lines = maps.fields(1, "\t", number=2)
    text = (folder / "a.txt").read_text()
    once = comparable(run_sequentially(records(text), lines, reduce))
    twice = comparable(run_sequentially(records(text, 2), lines, reduce))
    named = maps.fields("city", number="number")
    inputs: list[tuple[Any, Any, Any]] = [
        (str(folder / "[ab].txt*"), lines, twice),
        (Files(folder / "wide.txt"), lines, once),
        (text.splitlines(), lines, once),
        (Csv(folder / "a.csv"), named, once),
        (Csv(folder / "a.csv", header=False, skip_lines=1), maps.fields(1, number=2), once),
        (JsonLines(folder / "a.jsonl"), named, once),
    ]
    for data, map_, expected in inputs:
        assert comparable(server.startup(data, map_, reduce).result()) == expected, data


@pytest.mark.parametrize(
    "map_",
    [maps.words, maps.lower_words, maps.lines, maps.matches("^[^O]"), maps.fields([1, 2], "\t")],
    ids=lambda given: given.__qualname__,
)
def test_builtin_functions_count_like_sequential_run(
    server: ServerInterface, folder: Path, map_: Any
) -> None:
    text = (folder / "a.txt").read_text()
    expected = run_sequentially(records(text), map_, reducers.count)
    for reduce in (reducers.count, reducers.sum):
        for how in ({}, {"sort": True}, {"options": Options(on_bad_record="skip:1")}):
            results = server.startup(str(folder / "a.txt"), map_, reduce, **how).result()  # type: ignore[arg-type]
            assert results == expected
            assert "sort" not in how or list(results) == sorted(results)
    assert "estimated" in str(server.explain(str(folder / "a.txt"), map_, reducers.count))


def test_line_with_missing_field_is_reported_or_skipped(
    server: ServerInterface, tmp_path: Path
) -> None:
    path = tmp_path / "short.txt"
    path.write_text("a 1\n\nb\nc 3\n")
    with pytest.raises(MapError, match="the line ends after field 1") as raised:
        server.startup(path, maps.fields(2), reducers.count).result()
    assert "line 3 of" in str(raised.value)
    job = server.startup(
        path, maps.fields(2), reducers.count, options=Options(on_bad_record="skip:1")
    )
    with warns_of_skipped("1 bad record"):
        assert job.result() == {"1": 1, "3": 1}
    assert job.skipped[0].record == "'b'"
