"""Bad records are skipped and reported without affecting the results of other records."""

from __future__ import annotations

import pickle
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from execution_runs import attempt, folder, items_split, reduce_work, results_of
from hypothesis import given
from hypothesis import strategies as st
from test_record_batches import file_split

from map_reduce import counter
from map_reduce.counters import counting
from map_reduce.execution.skipping.reduce_wrappers import key_position
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import (
    BAD_RECORDS_KEPT_MAX,
    BadRecord,
    Failed,
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    Skipping,
    Suspect,
    Tally,
    WholeWork,
)
from map_reduce.messages.work import Probed

ANY = Skipping()


class Unpicklable:
    def __reduce__(self) -> Any:
        raise TypeError("not this one")


class UnpicklableKey(Unpicklable):
    def __eq__(self, other: object) -> bool:
        return isinstance(other, UnpicklableKey)

    def __hash__(self) -> int:
        return 7


def raises_half_way(item: str) -> Any:
    counter("begun").add()
    yield item, 1
    raise KeyError(item)


BAD: dict[str, Callable[[str], Any]] = {
    "raises": lambda item: 1 // 0,
    "half": raises_half_way,
    "none": lambda item: None,
    "number": lambda item: 5,
    "text": lambda item: ["ab"],
    "triple": lambda item: [(1, 2, 3)],
    "late": lambda item: [(item, 1), None],
    "unhashable": lambda item: [("good", 1), ([], 1)],
    "identity": lambda item: [(object(), 1)],
    "exits": lambda item: exit(3),
    "stops": lambda item: next(iter([])),
    "unpicklable value": lambda item: [("good", 1), ("k", Unpicklable())],
    "unpicklable key": lambda item: [(UnpicklableKey(), 1)],
}


def map(index: int, item: str) -> Any:
    counter("mapped").add()
    if item in BAD:
        return BAD[item](item)
    return [(item, index), (index % 3, item)]


def listed(key: Any, values: list[Any]) -> Any:
    if key == "c":
        raise LookupError(key)
    counter("reduced").add()
    return list(values)


def joined(key: Any, values: list[Any]) -> Any:
    return [one for value in values for one in (value if type(value) is list else [value])]


def told(outcome: Outcome) -> Tally:
    assert isinstance(outcome, MapOutput | ReduceOutput), outcome
    return outcome.tally


def of_good_ones(items: list[str]) -> tuple[dict[Any, Any], dict[str, int]]:
    """Return the expected results and counters, from a plain loop over the good records."""
    groups: dict[Any, list[Any]] = {}
    with counting() as counted:
        for index, item in enumerate(items):
            if item not in BAD:
                for key, value in map(index, item):
                    groups.setdefault(key, []).append(value)
        results = {key: listed(key, values) for key, values in groups.items() if key != "c"}
    return results, counted


@pytest.mark.long
@given(
    st.lists(st.sampled_from([*"abc", *BAD]), max_size=30),
    st.booleans(),
    st.sampled_from([None, joined]),
)
def test_skipping_gives_same_result_as_running_only_good_records(
    items: list[str], careful: bool, combine: Callable[..., Any] | None
) -> None:
    functions = LoadedFunctions(map, listed if combine is None else listed_flat, combine)
    with folder() as here:
        tracker = ProgressTracker(lambda *noted: None)
        work = WholeWork(items_split(items))
        outcome, path = attempt(work, functions, here / "o", None, tracker, careful, ANY)
        results, counted = of_good_ones(items)
        assert dict(results_of(outcome, path)) == results
        tally = told(outcome)
    assert dict(tally.counters) == counted
    bad = [f"item {index}" for index, item in enumerate(items) if item in BAD]
    assert tally.records_skipped == len(bad)
    assert tally.keys_skipped == ("c" in items)
    assert [one.where for one in tally.skipped] == bad + ["key 'c'"] * ("c" in items)


def without_address(text: str) -> str:
    return re.sub(r"0x\w+", "0x", text)


def listed_flat(key: Any, values: list[Any]) -> Any:
    return listed(key, joined(key, values))


@pytest.mark.parametrize("kind", BAD)
def test_skipped_record_reports_same_error_as_failed_job(tmp_path: Path, kind: str) -> None:
    functions = LoadedFunctions(map, listed, None)
    work = MapWork(items_split(["a", kind, "b"]), 2)
    failed, _ = attempt(work, functions, tmp_path / "f")
    assert isinstance(failed, Failed)
    outcome, _ = attempt(work, functions, tmp_path / "s", skipping=ANY)
    [bad] = told(outcome).skipped
    assert (bad.where, bad.record) == ("item 1", repr(kind))
    if not kind.startswith(("unpicklable", "stops")):
        assert without_address(failed.failure.message).startswith(without_address(bad.error))


def test_user_code_runs_once_if_no_record_is_bad(tmp_path: Path) -> None:
    seen = []

    def watching(index: int, item: str) -> Any:
        seen.append(index)
        return [(item, 1)]

    functions = LoadedFunctions(watching, lambda key, values: len(values), None)
    work = WholeWork(items_split(["a", "b", "a"]))
    outcome, path = attempt(work, functions, tmp_path / "o", skipping=ANY)
    assert results_of(outcome, path) == [("a", 2), ("b", 1)]
    assert seen == [0, 1, 2]
    assert told(outcome) == Tally()


def test_undecodable_lines_are_skipped_and_reported(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes("gut\r\nschön\n\nsch".encode() + b"\xf6n\r\n\xff\nende")
    seen: list[tuple[int, str]] = []

    def collect(number: int, line: str) -> Any:
        seen.append((number, line))
        return [(number, line)]

    functions = LoadedFunctions(collect, lambda key, values: values[0], None)
    outcome, _ = attempt(
        WholeWork(file_split(path, first_line=10)), functions, tmp_path / "o", skipping=ANY
    )
    assert seen[-4:] == [(10, "gut"), (11, "schön"), (12, ""), (15, "ende")]
    assert told(outcome).skipped == (
        BadRecord(
            f"line 14 of {path}",
            r"b'sch\xf6n'",
            "not utf-8: byte 0xf6 at offset 3 of the line: invalid start byte",
            kind="InputEncodingError",
        ),
        BadRecord(
            f"line 15 of {path}",
            r"b'\xff'",
            "not utf-8: byte 0xff at offset 0 of the line: invalid start byte",
            kind="InputEncodingError",
        ),
    )
    assert isinstance(outcome, ReduceOutput)
    assert outcome.counts.records_in == 6


def test_known_bad_records_are_not_mapped(tmp_path: Path) -> None:
    seen = []

    def watching(key: Any, value: str) -> Any:
        seen.append(key)
        return [(value, 1)]

    def reduce(key: str, values: list[int]) -> int:
        seen.append(key)
        return 1

    known = (
        Suspect("map", 1, BadRecord("line of b", "", "died")),
        Suspect("reduce", key_position("c"), BadRecord("key 'c'", "", "died")),
    )
    functions = LoadedFunctions(watching, reduce, None)
    for split in (
        items_split(["a", "b", "c", "d"]),
        items_split([(0, "a"), (1, "b"), (2, "c"), (3, "d")], keyed=True),
    ):
        seen.clear()
        outcome, path = attempt(
            WholeWork(split),
            functions,
            tmp_path / "o",
            careful=True,
            skipping=Skipping(-1, known),
        )
        assert results_of(outcome, path) == [("a", 1), ("d", 1)]
        assert seen == [0, 2, 3, "a", "d"]
        assert [bad.where for bad in told(outcome).skipped] == ["line of b", "key 'c'"]


def test_known_bad_keys_are_identified_by_hash(tmp_path: Path) -> None:
    functions = LoadedFunctions(map, listed, None)
    items = ["a", "b", "d", "e", "f"]
    mapped, path = attempt(MapWork(items_split(items), 4), functions, tmp_path / "m")
    assert isinstance(mapped, MapOutput)
    assert path is not None
    work, local = reduce_work([(path, mapped.sizes)], 0, 4)
    whole = results_of(*attempt(work, functions, tmp_path / "r", local))
    for place, (key, _) in enumerate(whole):
        bad = BadRecord(f"key {key!r}", "", "died")
        known = (Suspect("reduce", key_position(key), bad),)
        outcome, file = attempt(
            work, functions, tmp_path / "r", local, careful=True, skipping=Skipping(-1, known)
        )
        assert results_of(outcome, file) == whole[:place] + whole[place + 1 :]


def test_exceeding_bad_record_limit_fails_the_attempt(tmp_path: Path) -> None:
    functions = LoadedFunctions(map, listed, None)
    work = WholeWork(items_split(["raises", "a", "none", "b", "c"]))
    outcome, _ = attempt(work, functions, tmp_path / "o", skipping=Skipping(3))
    assert told(outcome).records_skipped + told(outcome).keys_skipped == 3
    for left, named in ((2, ["item 0", "item 2", "key 'c'"]), (1, ["item 0", "item 2"])):
        outcome, _ = attempt(work, functions, tmp_path / "o", skipping=Skipping(left))
        assert isinstance(outcome, Failed)
        assert (outcome.failure.kind, outcome.retry) == ("BadRecordsError", False)
        lines = outcome.failure.message.splitlines()[1:-1]
        records = [line for line in lines if not line.startswith(("  File", "    "))]
        assert [line.split(":")[0].strip() for line in records] == named


def test_record_with_transient_error_is_retried_before_being_skipped(tmp_path: Path) -> None:
    def unlucky(index: int, item: str) -> Any:
        if item == "lost":
            raise ConnectionResetError("gone")
        return [(item, 1 // (item != "raises"))]

    functions = LoadedFunctions(unlucky, listed, None)
    for items in (["a", "lost"], ["raises", "lost"]):
        work, on_a_ring = WholeWork(items_split(items)), Skipping(has_other_nodes=True)
        outcome, _ = attempt(work, functions, tmp_path / "o", skipping=on_a_ring)
        assert isinstance(outcome, Failed)
        assert outcome.retry
        assert len(outcome.doubtful) == 1
        confirmed = Skipping(confirmed=outcome.doubtful, has_other_nodes=True)
        outcome, _ = attempt(work, functions, tmp_path / "o", skipping=confirmed)
        assert told(outcome).skipped[-1].where == "item 1"


def test_missing_file_is_skipped_only_after_failure_is_confirmed(tmp_path: Path) -> None:
    path = tmp_path / "gone.txt"
    path.write_text("a\n")
    work = WholeWork(file_split(path))
    path.unlink()
    functions = LoadedFunctions(lambda number, line: [(line, 1)], listed, None)
    outcome, _ = attempt(work, functions, tmp_path / "o", skipping=Skipping(has_other_nodes=True))
    assert isinstance(outcome, Failed)
    assert outcome.is_local
    confirmed = Skipping(confirmed=outcome.doubtful, has_other_nodes=True)
    outcome, _ = attempt(work, functions, tmp_path / "o", skipping=confirmed)
    assert told(outcome).records_skipped == 1


def test_reduce_gets_raw_values_if_combiner_fails_and_skipping_is_on(tmp_path: Path) -> None:
    def combine(key: Any, values: list[Any]) -> Any:
        if key == "b":
            raise ValueError(key)
        return sum(values)

    functions = LoadedFunctions(lambda i, item: [(item, 1)], lambda k, v: (sum(v), len(v)), combine)
    work = WholeWork(items_split(["a", "b", "a", "b"]))
    failed, _ = attempt(work, functions, tmp_path / "o")
    assert isinstance(failed, Failed)
    outcome, path = attempt(work, functions, tmp_path / "o", skipping=ANY)
    assert results_of(outcome, path) == [("a", (2, 1)), ("b", (2, 2))]
    assert told(outcome) == Tally()


def test_key_with_unpicklable_result_is_skipped(tmp_path: Path) -> None:
    def reduce(key: str, values: list[int]) -> Any:
        return Unpicklable() if key == "b" else len(values)

    functions = LoadedFunctions(lambda i, item: [(item, 1)], reduce, None)
    work = WholeWork(items_split(["a", "b", "a"]))
    outcome, path = attempt(work, functions, tmp_path / "o", skipping=ANY)
    assert results_of(outcome, path) == [("a", 2)]
    [bad] = told(outcome).skipped
    assert bad.where == "key 'b'"
    assert "cannot be pickled: TypeError: not this one" in bad.error


@pytest.mark.long
def test_only_some_bad_records_are_reported_but_all_are_counted(tmp_path: Path) -> None:
    long = "x" * 10_000
    functions = LoadedFunctions(lambda i, item: 1 // 0, listed, None)
    work = MapWork(items_split([long] * 500), 1)
    outcome, _ = attempt(work, functions, tmp_path / "o", skipping=ANY)
    assert told(outcome).records_skipped == 500
    assert len(told(outcome).skipped) == BAD_RECORDS_KEPT_MAX
    assert max(len(bad.record) for bad in told(outcome).skipped) < 210
    assert len(pickle.dumps(told(outcome))) < 100_000


def test_invalid_counter_increment_fails_attempt_despite_skipping(tmp_path: Path) -> None:
    def wrong(index: int, item: str) -> Any:
        counter("x").add(0.5)  # type: ignore[arg-type]

    functions = LoadedFunctions(wrong, listed, None)
    for careful in (True, False):
        work = WholeWork(items_split(["a"]))
        outcome, _ = attempt(work, functions, tmp_path / "o", careful=careful, skipping=ANY)
        assert isinstance(outcome, Failed)
        assert not outcome.retry


def test_file_is_not_skipped_if_decompression_package_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "lz4", None)
    path = tmp_path / "a.lz4"
    path.write_bytes(b"\x04\x22\x4d\x18" + bytes(20))
    functions = LoadedFunctions(lambda number, line: [], listed, None)
    outcome, _ = attempt(WholeWork(file_split(path)), functions, tmp_path / "o", skipping=ANY)
    assert isinstance(outcome, Failed)
    assert (outcome.is_local, outcome.doubtful) == (True, ())
    assert "pip install lz4" in outcome.failure.message


KEEPING = Skipping(left=0, has_other_nodes=True, keeps_output=True)


def test_probe_reruns_only_records_missing_from_the_output(tmp_path: Path) -> None:
    calls, missing = [], {"b", "d", "e"}

    def read(index: int, item: str) -> Any:
        calls.append(item)
        if item in missing:
            raise FileNotFoundError(item)
        return [(item, 1)]

    work, functions = (
        WholeWork(items_split([*"abcdef"])),
        LoadedFunctions(read, lambda key, values: 1, None),
    )
    output, _ = attempt(work, functions, tmp_path / "o", skipping=KEEPING)
    # Unconfirmed failures do not count against the skip limit yet.
    assert output.tally.records_skipped == 3
    assert output.unconfirmed.numbers == (1, 3, 4)
    doubtful, probe = output.unconfirmed.failed.doubtful, Skipping(probe=(1, 3, 4))
    assert attempt(work, functions, tmp_path / "p", skipping=probe) == (
        Probed(doubtful, True),
        None,
    )
    missing.remove("d")
    assert attempt(work, functions, tmp_path / "p", skipping=probe)[0].doubtful == doubtful[:1]
    assert "".join(calls) == "abcdef" + "bde" + "bd"


def test_unconfirmed_reduce_failure_discards_the_output(tmp_path: Path) -> None:
    def reduce(key: Any, values: list[Any]) -> Any:
        raise FileNotFoundError(key)

    functions = LoadedFunctions(lambda index, item: [(item, 1)], reduce, None)
    outcome, _ = attempt(WholeWork(items_split(["a"])), functions, tmp_path / "o", skipping=KEEPING)
    assert isinstance(outcome, Failed)
    assert outcome.doubtful
