"""The reduce loop, and the window of partitions that it works through."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import FakeGauge, flat_lists, read_pairs

from map_reduce import reducers
from map_reduce.counters import PerTask, PlainSum, TaskFunction
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs.formatting import (
    FormattingReduce,
    create_result_writer,
    get_text_format,
)
from map_reduce.execution.reduce.reducer import ReducePhase
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import encode_segment, mark_as_sums
from map_reduce.execution.skipping.policy import CheckLevel
from map_reduce.execution.tracking import partition_window
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.work import Rest
from map_reduce.plan.labels import StepLabel
from map_reduce.util.key_kinds import KeyTraits


def segment(groups, mark=bytes):
    return decode_own_segment(mark(encode_segment(0, *flat_lists(groups))))


def add_up(key, values):
    return sum(values)


@pytest.fixture
def start(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, FIRST_CHECK_KEYS=2, KEYS_AT_A_TIME_MAX=2, PICKLED_SUMS_MIN=3)

    def start(reduce, combine=None, period=0, tracker=None, note=None, bad=None, **fields):
        functions = LoadedFunctions(None, reduce, combine, **fields)
        writer = create_result_writer(reduce, tmp_path / "out")
        return ReducePhase(
            functions, tracker or Mock(), writer, FakeGauge(period), tmp_path, note, bad
        )

    return start


def test_counts_and_progress_accumulate_over_partitions(start):
    reports = []
    phase = start(add_up, tracker=SimpleNamespace(enter=reports.append))
    first, second = segment({"a": [1, 2]}), segment({key: [4] for key in "bcde"})
    phase.add([first])
    phase.add([second])
    low, size = first[0].body_bytes, second[0].body_bytes
    middle = low + round(size / 2)
    assert (phase.keys, phase.values_in, phase.bytes_in, phase.spilled_bytes) == (
        5,
        6,
        low + size,
        0,
    )
    assert [(one.before, one.length, one.bytes_before, one.bytes_in) for one in reports] == [
        (0, 1, 0, low),
        (1, 2, low, middle),
        (3, 2, middle, low + size),
    ]
    assert "'e'" in reports[2].name(1)
    assert read_pairs(phase.results.finish()) == [("a", 3), *((key, 4) for key in "bcde")]


def test_low_memory_flushes_results_and_counts_spills(start):
    phase = start(add_up, period=1)
    phase.add([segment({"a": [1], "b": [2]})])
    once = phase.spilled_bytes
    phase.add([segment({"c": [1], "d": [2]})])
    assert phase.spilled_bytes == 2 * once > 0
    assert phase.results.records == 4


def test_iterator_results_become_lists_even_after_the_last_key(start):
    class Reduce(PerTask):
        def begin(self):
            return TaskFunction(lambda key, values: iter(values) if key else 0, self.end)

        def end(self):
            yield "last", iter([3])
            yield "bad", (1 / n for n in [0])

    phase = start(Reduce())
    phase.add([segment({0: [0], 1: [1, 2]})])
    with pytest.raises(UserCodeFailure, match="after the last key"):
        phase.end()
    assert (phase.results.keys[:3], phase.results.values) == ([0, 1, "last"], [0, [1, 2], [3]])


def test_failure_names_the_key_and_the_step(start):
    step = StepLabel(1, "step 1")
    groups = {"a": [1], "b": [1], "c": [1], "d": [0], "e": [1]}
    for reduce in (lambda _, values: 1 / values[0], lambda _, values: (1 / n for n in values)):
        with pytest.raises(UserCodeFailure, match="'d'") as caught:
            start(reduce, step=step).add([segment(groups)])
        assert caught.value.step == step
    with pytest.raises(UserCodeFailure, match=r"'d'.*StopIteration"):
        start(lambda _, values: next(filter(None, values))).add([segment(groups)])


def test_skipped_keys_have_no_results(start):
    phase = start(
        lambda _, values: 6 // values[0], bad=Mock(caution=CheckLevel.ALL, has_known=False)
    )
    phase.add([segment({"a": [0], "b": [2], "c": [3]})])
    assert (phase.keys, read_pairs(phase.results.finish())) == (3, [("b", 3), ("c", 2)])


def test_hashes_are_checked(start):
    header, body, source = segment({1.5: [1]})
    with pytest.raises(UserCodeFailure, match="differs between processes"):
        start(add_up).add([(header._replace(hashes=5), body, source)])


def test_summed_keys_are_counted_and_ordered(start):
    for keys in ("ba", "dbca"):
        for order in (list, sorted):
            phase = start(reducers.sum, reducers.sum, sorts=order is sorted)
            phase.add(segment({key: [ord(key)] for key in keys}) for _ in range(2))
            part = phase.results.finish()
            assert read_pairs(part) == [(key, 2 * ord(key)) for key in order(keys)]
            assert phase.keys == part.records == len(keys)


def test_reduce_is_called_unless_the_sum_is_known_to_be_its_result(start):
    phase = start(lambda _, values: -sum(values), reducers.sum)
    phase.add([segment({"a": [1]}), segment({"a": [2]})])
    assert phase.results.values == [-3]
    reduce = Mock(side_effect=add_up)
    phase = start(PlainSum(reduce))
    phase.add([segment({"a": [1]}, mark_as_sums)])
    phase.add([segment({"b": [value]}) for value in (1, 2, 0.5)])
    reduce.assert_called_with("b", [1, 2, 0.5])


def test_traced_attempt_reports_each_key_and_then_clears_the_trace(start):
    notes = []
    phase = start(reducers.sum, reducers.sum, note=lambda *note: notes.append(note))
    phase.add([segment({"a": [1], "b": [1]})])
    assert [note[0] for note in notes] == ["reduce", "reduce", ""]


def test_mixed_key_types_cause_an_error_on_each_path(start):
    for reduce, keys in [(add_up, [1, "1"]), (reducers.sum, [1, "1"]), (reducers.sum, [1, "1", 2])]:
        phase = start(reduce, reduce, group_keys=KeyTraits("id"))
        with pytest.raises(UserCodeFailure, match="numbers as text"):
            phase.add([segment({key: [1] for key in keys})])


def test_results_are_formatted_or_flattened(start):
    cases = [
        (FormattingReduce(reducers.sum, "csv"), b"a,1\nb,2\n"),
        (FormattingReduce(lambda key, values: iter(key * values[0]), "lines"), b"a\nb\nb\n"),
    ]
    for reduce, expected in cases:
        for note in (None, Mock()):
            phase = start(reduce, reducers.sum, note=note)
            phase.add([segment({"a": [1], "b": [2]})])
            part = phase.results.finish()
            assert (part.records, part.inline) == (2, expected)
    assert [
        get_text_format(FormattingReduce(add_up, name)) for name in ("lines.gz", "parquet")
    ] == ["lines", None]
    phase = start(lambda _, values: values, flattens=True)
    phase.add([segment({"a": [1, 2], "b": [3]})])
    assert phase.results.values == [1, 2, 3]


def test_window_releases_only_unstarted_partitions_of_slow_tasks(monkeypatch):
    monkeypatch.setattr(partition_window, "time", SimpleNamespace(monotonic=lambda: 8.0))
    filled = [*range(0, 20, 2)]
    cases = [
        (True, 2, 1, True),
        (False, 2, 1, False),
        (True, 0, 1, False),
        (True, 10, 1, False),
        (True, 1, 1 / 32, False),
        (True, 8, 1 / 8, False),
        (True, 8, 1 / 4, True),
    ]
    for is_divisible, started, spent_s, releases in cases:
        window = partition_window.PartitionWindow(filled[:], 25, is_divisible=is_divisible)
        partitions = iter(window)
        taken = [next(partitions) for _ in range(started)]
        rest = window.release(8 + spent_s)
        assert rest == (Rest(2 * started, 25, 0, spent_s / started, 0.0) if releases else None)
        assert window.last == (2 * started if releases else 25)
        assert [*taken, *partitions] == [*window] == (taken if releases else filled)


def test_key_is_skipped_if_its_result_is_not_valid_lines(start):
    reduce = FormattingReduce(lambda _, values: values, "lines")
    phase = start(reduce, bad=Mock(caution=CheckLevel.ALL, has_known=False))
    phase.add([segment({"a": [{}], "b": ["good"]})])
    assert phase.results.finish().inline == b"good\n"


def test_builtin_reducer_skips_keys_only_with_full_checks(start):
    for level in CheckLevel:
        bad = Mock(caution=level, has_known=False)
        with suppress(UserCodeFailure):
            start(reducers.sum, bad=bad).add([segment({"a": [1, "x"]})])
        assert bad.failed.called is (level is CheckLevel.ALL)


def test_full_parts_are_written_before_the_task_finishes(start, monkeypatch):
    patch_everywhere(monkeypatch, PART_RECORDS_MAX=2)
    for reduce in (add_up, reducers.sum):
        phase = start(reduce, reduce)
        phase.add([segment({"a": [1], "b": [2]})])
        assert phase.results.records == 2
