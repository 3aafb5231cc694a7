"""The functions that a worker builds for the tasks of hand-written plans."""

import io
import pickle
from itertools import count
from operator import itemgetter
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from execution_runs import order_for
from msgspec.structs import replace
from shuffle_fakes import (
    Unpicklable,
    grouped,
    read_pairs,
    read_values,
    stage_task,
    store_pairs,
    write_pairs,
    write_values,
)

from map_reduce import maps, reducers
from map_reduce.calls import CallPolicy
from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.diagnostics.error_causes import is_rejected_batch
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.operations.keys import make_flat_hashable, make_hashable
from map_reduce.execution.outputs import result_writer
from map_reduce.execution.pipeline import equal_items, later_steps
from map_reduce.execution.pipeline.job_stages import JobProgram
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.execution.pipeline.placed_items import PlacedKey
from map_reduce.execution.pipeline.program import SHUFFLE_GROWTH_BYTES_MAX
from map_reduce.execution.pipeline.rows import KeyAndValues
from map_reduce.execution.pipeline.sorting import PositionedKey
from map_reduce.execution.saving import early_save, files, partitions
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.shuffle.packing import pack_items
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.user_code.map_errors import RejectedPair
from map_reduce.messages.identifiers import UNCHECKED
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.stages import StageInput
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import Counts, KeptOutput, MapOutput, OutputPart, ReduceOutput
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.file_limits import FileLimits

ONE, TWO = StepLabel(1, "step 1, one"), StepLabel(2, "step 2, two")
STORE = plan.StoreItems()
PAIRS = plan.StorePairs()
SUM = plan.ReduceGroups(reducers.sum, None)
REPR = plan.MapItems(repr, label=TWO)
BATCHES = plan.MapBatches(lambda batch: ["".join(batch)], 2)
ROW = {"a": [1]}


@pytest.fixture
def path(tmp_path, monkeypatch):
    # Freeze the clock, because reduce tasks defer steps that seem slow to the next stage.
    monkeypatch.setattr(later_steps, "time", SimpleNamespace(perf_counter=float))
    return tmp_path / "out"


def stage(*operations, output=PAIRS, reads=0, **fields):
    return plan.PlannedStage(
        "", (plan.Feed(StageInput(reads), operations, ("unread",)),), output, **fields
    )


def program_of(*stages, **settings):
    program = PipelineProgram(plan.PipelinePlan(stages))
    vars(program).update(settings)
    return program


def build(*stages, **task):
    """Return the functions for a task of the last stage."""
    return program_of(*stages).for_task(stage_task(len(stages), **task))


def run_map(functions, items):
    function = functions.map.begin()
    return [*function.stream(count(), items), *function.end()]


def test_each_operation_and_output_produces_its_pairs():
    cases = [
        (stage(plan.KeyItems("a", "count"), output=plan.CountGroups()), [([1], 1)]),
        (stage(plan.KeyItems("a", "group")), [([1], ROW)]),
        (stage(plan.KeyItems("a", "top")), [([1], ROW)]),
        (stage(plan.KeyItems("a", "sort")), [((1,), ROW)]),
        (stage(plan.KeyItems(None, "distinct")), [(make_hashable(ROW), ROW)]),
        (stage(plan.KeyItems(None, "unique")), [(make_flat_hashable(ROW), ROW)]),
        (stage(plan.PlaceByPosition(), plan.KeyItems(PlacedKey("a", None), "group")), [([1], ROW)]),
        (
            stage(plan.PlaceByPosition(), plan.KeyItems(PlacedKey("a", None), "top")),
            [([1], ("7 0 f", ROW))],
        ),
        (stage(plan.PlaceByPosition(), plan.MapPlaced(len, None)), [("7 0 f", 1)]),
        (stage(plan.NumberBatches(3), output=plan.StoreAtOrigins(True)), [(2, ROW)]),
        (stage(plan.KeepFirst(7)), []),
        (stage(plan.MapItems(DropColumns(("a",)))), [{}]),
        (stage(plan.DigestItems()), [(equal_items.digest_item(ROW), ("f", "line", 7), ROW)]),
        (stage(plan.KeepFirst(8), output=STORE), [(None, ROW)]),
        (stage(plan.KeyForJoin("inner", True, len)), [(1, ROW)]),
        (stage(plan.ApplyReadyMade(lambda *pair: [pair])), [(None, ROW)]),
        (stage(output=plan.CountItems()), [(None, None)]),
        (stage(output=plan.StoreItems(True)), [(("f", "line", 7), ROW)]),
        (stage(plan.FlatMapItems(list), BATCHES), ["a"]),
        (stage(plan.RecutBatches(2)), [["a"]]),
    ]
    for planned, expected in cases:
        functions = build(planned)
        assert run_map(functions, [ROW]) == [*functions.map(0, ROW)] == expected, planned
    keyed = build(stage(plan.MapBatches(list, 2)), is_keyed=True)
    assert run_map(keyed, "a") == [*keyed.map(0, "a")] == [(0, "a")]


def test_functions_describe_their_feed_and_output():
    planned = stage(
        plan.MapItems(str, label=ONE), BATCHES, output=plan.StoreItems(limit=3, label=TWO)
    )
    planned = replace(planned, feeds=(plan.Feed(StageInput()), *planned.feeds))
    for input, expected in [(0, ((), 1, False)), (1, (("unread",), 2, True))]:
        functions = build(planned, input=input)
        assert (
            functions.unread,
            functions.batch_records,
            functions.has_batches,
        ) == expected
        assert (functions.limit, functions.step, functions.growth_bytes_max) == (3, TWO, None)
    assert build(stage()).step is None
    assert build(stage(plan.MapFrames(list, 5, True, True))).recut.args == (5,)
    assert build(stage(plan.MapFrames(list, 5, True))).recut is None


def test_only_the_last_stages_share_records_and_only_if_results_cannot_change():
    for first, shared, expected in [
        (stage(), 2, [True, False, False]),
        (stage(BATCHES, BATCHES), 3, [True, False, False]),
        (stage(), 0, [True] * 3),
    ]:
        program = program_of(first, stage(), stage(), shared_stages=shared)
        assert [
            program.for_task(stage_task(number)).shows_borders for number in (1, 2, 3)
        ] == expected


def test_builtin_map_replaces_only_equivalent_feeds():
    cases = [
        (plan.ApplyReadyMade(max), SUM, max),
        (plan.ApplyReadyMade(max), STORE, None),
        (REPR, SUM, None),
        (plan.MapItems(DropColumns(())), SUM, None),
        (plan.MapItems(KeyAndValues("key", ("v",))), SUM, AggregateFields(("key",), True, ("v",))),
        (plan.MapItems(KeyAndValues(("k",), ())), SUM, AggregateFields(("k",), False, ())),
        (plan.MapItems(KeyAndValues("k", (len,))), SUM, None),
        (plan.KeyItems(("a", "b"), "count"), plan.CountGroups(), maps.fields(("a", "b"))),
        (plan.KeyItems(len, "count"), plan.CountGroups(), None),
        (plan.KeyItems(("a", 0), "count"), plan.CountGroups(), None),
    ]
    for operation, output, expected in cases:
        meter = Mock()
        assert repr(build(stage(operation, output=output), meter=meter).ready_made) == repr(
            expected
        )
        assert meter.has_shortcut is (expected is not None)
        assert build(stage(REPR, operation, output=output)).ready_made is None
        assert (
            build(
                stage(later=plan.LaterSteps((operation,))), stage(operation, output=output, reads=1)
            ).ready_made
            is None
        )


def test_managed_function_receives_the_steps_settings():
    flags = {
        "per_item": "per_item",
        "version": "has_version",
        "dedupe": "dedupes",
        "is_dry": "is_dry",
        "retry": "retry",
    }
    for option, flag in flags.items():
        managed = build(stage(plan.CallItems(len, CallPolicy(**{option: "set"}), "map"))).managed
        assert [name for name in flags.values() if getattr(managed, name)] == [flag]
    rule = plan.ResultRule(list, "b", "a")
    call = plan.CallPlaced(len, CallPolicy(calls_max=0), "map", rule=rule, seeder="seeder")
    managed = build(stage(call)).managed
    assert (managed.function, managed.seeder, managed.stand_in) == (len, "seeder", list)
    assert managed.pick(ROW) == [1]


def test_call_results_become_items_by_the_steps_method():
    def run(call, output=PAIRS):
        functions = build(stage(call, output=output))
        functions.managed.take_result = iter([[1, 2], []]).__next__
        functions.managed.needs_call = lambda has_batches, item: has_batches and item == "a"
        return [*functions.map.start_steps(True).head("ab")]

    for method, expected in [("map", [[1, 2], []]), ("filter", ["a"]), ("flat_map", [1, 2])]:
        assert run(plan.CallItems(len, CallPolicy(), method)) == expected
    assert run(plan.CallItems(len, CallPolicy(), "map"), plan.CountCalls(True)) == [(None, None)]
    functions = build(stage(plan.CallOnce(len, CallPolicy(), "map", step_method="filter")))
    functions.managed.take_result = lambda: 5
    assert pickle.loads(run_map(functions, [Placed("p", 0)])[0].item) is True


def test_bad_records_get_the_default_except_in_a_shared_call():
    rule = plan.ResultRule(lambda: "default")
    record = equal_items.attach_call_result(0, None)
    for operation in (
        plan.CallItems(len, CallPolicy(), "map", rule=rule),
        plan.TakeAnswers(equal_items.TakeAnswer("map"), rule),
    ):
        assert [*build(stage(operation)).map.start_steps(True).defaults([record])] == ["default"]
    for operation in (REPR, plan.CallOnce(len, CallPolicy(), "map", rule=rule)):
        assert build(stage(operation)).map.start_steps(True).defaults is None


def test_failed_item_of_a_batch_call_is_reported_to_the_skipper():
    functions = build(stage(plan.CallItems(len, CallPolicy(per_item=True), "flat_map", label=ONE)))
    functions.managed.take_result = lambda: [1, FailedItem(ValueError())]
    sections = functions.map.start_steps(True)
    sections.skipper.skip = Mock()
    assert [*sections.head(["ab"])] == [1]
    failure, level = sections.skipper.skip.call_args.args
    assert (failure.label, failure.item, level) == (ONE, ["b"], 0)


def test_sections_separate_item_steps_batch_steps_and_call_batches():
    planned = stage(
        plan.MapItems(str.upper),
        BATCHES,
        replace(BATCHES, size=3),
        plan.MapBatches(plan.keep_batch, 2),
        output=STORE,
    )
    mapper = build(planned, is_keyed=True).map
    sections = mapper.start_steps(True)
    assert [*sections.head("ab")] == ["A", "B"]
    first, second = sections.batchers
    assert [[*first.run(batch)] for batch in first.fill("abcde")] == [["ab"], ["cd"]]
    assert (first.take_held(), [*second.run(["ab", "cd"])]) == (["e"], ["abcd"])
    assert [*sections.rest("abc"), *sections.end()] == [(None, ["a", "b"]), (None, ["c"])]
    assert [one.items_out for one in sections.counts] == [2, 2, 1]
    assert sections.packs
    assert sections.is_keyed
    single = mapper.start_steps(False)
    assert ([*single.head("ab")], single.batchers) == (["A", "B"], ())
    assert not build(stage(BATCHES)).map.start_steps(True).packs


def test_only_batch_steps_reject_a_whole_batch():
    label = StepLabel(1, "step 1, map_batches(len)")
    for operation, is_checked in [
        (plan.MapBatches(len, 1, label=label), True),
        (plan.FlatMapItems(len, label=label), True),
        (plan.FlatMapItems(len), False),
    ]:
        with pytest.raises(StepFailure) as caught:
            run_map(build(stage(operation)), ["a"])
        assert is_rejected_batch(caught.value.error) is is_checked


def test_items_after_a_flat_map_or_join_fail_separately(path):
    rest = plan.FlatMapItems(list, label=TWO), plan.MapItems(int, label=StepLabel(3, ""))
    side = store_pairs(path, [("1", "x"), ("1", "2")])
    for first, record in [
        (plan.FlatMapItems(list, label=ONE), ["1x", "12"]),
        (plan.ProbeBroadcast("inner", True, None, 1, label=ONE), "1"),
    ]:
        sections = build(stage(REPR), stage(first, *rest), outputs={1: side}).map.start_steps(True)
        sections.skipper.skip = Mock()
        assert [*sections.head([record])] == [1, 1, 2]


def test_tracing_records_each_call_and_each_resumption():
    for first, given in [
        (plan.FlatMapItems, "a"),
        (lambda function, label: plan.MapBatches(function, 1, label=label), ["a"]),
    ]:
        trace = Mock()
        planned = stage(first(lambda items: (item for item in items), label=ONE), REPR)
        assert run_map(build(planned, trace_step=trace), "a") == ["'a'"]
        steps = [call.args for call in trace.call_args_list]
        assert steps == [(ONE, given), (ONE, given), (TWO, "a"), (ONE, given)]


def test_replay_calls_the_function_of_the_numbered_part():
    call = plan.CallPlaced(sum, CallPolicy(), "map", rule=plan.ResultRule(None, "b", "a"))
    cases = [
        (plan.KeyItems("a", "sort"), ROW, [1]),
        (plan.KeyForJoin("inner", True, len), ROW, 1),
        (call, Placed("p", ROW), 1),
        (plan.MapPlaced(len, None), Placed("p", ROW), ("p", 1)),
    ]
    for operation, item, expected in cases:
        assert program_of(stage(REPR), stage(replace(operation, label=ONE)))(1, (item,)) == expected
    assert program_of(stage(output=plan.ReduceGroups(max, min, label=ONE)))(1, (3, 4)) == 4


def test_broadcast_sides_are_cached_until_their_data_changes(path):
    sides = {1: path, 2: store_pairs(path.with_name("other"), [(2, b"raw")])}
    probes = plan.ProbeBroadcast("inner", True, None, 1), plan.ProbeBroadcast("inner", True, len, 2)
    program = program_of(stage(REPR, packs=True), stage(REPR), stage(*probes))
    for stored, end, expected in [(1, "old", 1), (2, "old", 1), (3, "new", 3)]:
        store_pairs(path, [("k", *pack_items([{"n": stored}]))])
        functions = program.for_task(stage_task(3, outputs=sides, side_ends=(end,)))
        assert run_map(functions, "k") == [(("k", {"n": expected}), b"raw")]
    assert program.__getstate__() == vars(PipelineProgram(program.plan))


def test_broadcast_join_checks_keys_and_flushes_later_batches_at_the_end(path):
    probing = stage(plan.ProbeBroadcast("anti", True, 0, 1), plan.MapBatches(list, 999))
    for trace in (None, Mock()):
        functions = build(
            stage(plan.KeyForJoin("anti", False, "id")),
            probing,
            outputs={1: store_pairs(path, [("a", 0)])},
            trace_step=trace,
            has_all_records=True,
        )
        assert run_map(functions, [("b",)] * 300) == [("b",)] * 300
        with pytest.raises(UserCodeFailure, match="numbers on the left side"):
            run_map(functions, [(1,)])
    assert trace.call_count == 302


def test_shuffle_join_uses_each_sides_sample_and_packing(path):
    samples = {1: store_pairs(path, [(1, 1)]), 2: store_pairs(path.with_name("left"), [(1, 99)])}
    feeds = tuple(
        plan.Feed(StageInput(), (plan.RouteForJoin("inner", is_left, (2, 1)),))
        for is_left in (False, True)
    )
    program = program_of(
        stage(REPR),
        stage(REPR, packs=True),
        plan.PlannedStage("", feeds, plan.JoinGroups("inner", (2, 1))),
    )
    right, left, reducing = (
        program.for_task(stage_task(3, input, samples=samples)) for input in (0, 1, None)
    )
    copies, split = run_map(right, [(1, b"raw")]), run_map(left, [(1, *pack_items([{"a": 1}]))])
    assert (len(copies), len(split), reducing.growth_bytes_max) == (8, 1, SHUFFLE_GROWTH_BYTES_MAX)
    assert [
        one for group in grouped(copies + split).items() for one in reducing.reduce(*group)
    ] == [({"a": 1}, b"raw")]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("wrap", [int, PositionedKey])
def test_sort_is_stable_in_both_directions(path, wrap, reverse):
    rows = [{"key": n % 3, "n": n} for n in range(8)]
    stages = stage(packs=True), stage(plan.NumberTies(reverse), output=plan.SortGroups(1, reverse))
    sample = store_pairs(path.with_name("sample"), [(0, 1), (2, 1)])
    mapping = build(*stages, samples={1: sample}, locate=(("", "", n) for n in count()).__next__)
    groups = grouped(run_map(mapping, [(wrap(row["key"]), *pack_items([row])) for row in rows]))
    reducing = build(*stages, input=None)
    part = write_values(
        reducing.open_writer(path, False),
        *(reducing.reduce(key, groups[key]) for key in sorted(groups)),
    )
    assert read_values(part) == sorted(rows, key=itemgetter("key"), reverse=reverse)
    assert (mapping.bounds(), mapping.open_writer, mapping.growth_bytes_max) == (
        [2],
        None,
        SHUFFLE_GROWTH_BYTES_MAX,
    )
    assert (reducing.sorts, reducing.flattens) == (True, True)


def test_grouping_steps_check_their_keys():
    planned = stage(
        plan.FilterItems(bool), plan.KeyItems("id", "group"), output=plan.CollectGroups(label=ONE)
    )
    with pytest.raises(UserCodeFailure, match="has numbers as text"):
        run_map(build(planned), [{"id": 1}, {"id": "1"}] * 200)
    assert build(planned, input=None).group_keys is not None
    for output in (SUM, plan.SortGroups(1, False, label=ONE)):
        assert build(stage(output=output), input=None).group_keys is None


def test_each_shuffle_has_its_reduce_function():
    steps = plan.CollectGroups((replace(REPR, label=StepLabel(2, "")),), label=ONE)
    for output, expected, flattens in [
        (plan.CollectGroups(), [1, 2], False),
        (plan.FirstOfGroups(), [1], True),
        (steps, ["('k', [1, 2])"], True),
    ]:
        meter = Mock()
        functions = build(stage(output=output), input=None, meter=meter)
        assert ([*functions.reduce("k", [1, 2])], functions.flattens) == (expected, flattens)
        assert functions.has_steps is bool(functions.new_skipper) is (output is steps)
    assert [(one.label.number, one.items_out) for one in meter.watch.call_args.args[0]] == [
        (1, 1),
        (2, 1),
    ]
    assert build(stage(output=plan.ReduceGroups(max, min)))[1:3] == (max, min)
    assert build(stage(output=plan.FirstOfGroups())).combine("k", [1, 2]) == 1


def test_steps_after_a_shuffle_run_exactly_once(path):
    later = plan.LaterSteps((REPR,))
    cases = [
        (SUM, 1, "('k', 1)"),
        (plan.CountGroups(), 1, "('k', 1)"),
        (plan.FirstOfGroups(), 1, "1"),
        (plan.ReduceGroups(max, None), {0: 1}.values(), "('k', [1])"),
        (plan.SortGroups(1, False), *pack_items([{"a": 1}]), "{'a': 1}"),
    ]
    for output, result, expected in cases:
        shuffling = stage(output=output, later=later, packs=True)
        resuming = build(shuffling, stage(REPR, plan.MapBatches(plan.keep_batch, 2), reads=1))
        for trace in (None, Mock()):
            meter = Mock()
            writer = build(shuffling, input=None, trace_step=trace, meter=meter).open_writer(
                path, False
            )
            items = read_values(write_pairs(writer, [("k", result)]))
            sections = resuming.map.start_steps(True)
            assert (
                run_map(resuming, items) == [*sections.head(items), *sections.end()] == [[expected]]
            )
            assert writer.defers is bool(trace)
            assert meter.watch.call_args.args[0][0].label == output.label
    counted = stage(output=SUM, later=replace(later, is_counted=True))
    assert build(counted).open_writer is None
    assert read_values(write_values(build(counted, input=None).open_writer(path, False), [1])) == [
        None
    ]


def test_each_output_has_its_writer(path):
    def write(planned, items):
        functions = build(planned)
        return write_pairs(functions.open_writer(path, False), run_map(functions, items))

    for output in (PAIRS, plan.StoreRows()):
        for packs, kind in [(False, dict), (True, bytes)]:
            assert (
                type(*read_values(write(stage(output=output, packs=packs), [(1, {"a": 1})])))
                is kind
            )
    assert read_pairs(write(stage(output=plan.StoreItems(True)), "a")) == [(("f", "line", 7), "a")]
    assert read_values(write(stage(output=plan.CountItems()), "a")) == []
    assert write(stage(plan.RecutBatches(4), output=STORE), ["abc"]).batched_items == 3
    assert write(stage(output=plan.WriteResults("csv")), [("k", 1)]).inline == b"k,1\n"
    assert (
        write(stage(output=plan.WriteFiles("csv", schema=Schema((Column("a"),)))), []).inline
        == b"a\n"
    )
    limited = write(stage(output=plan.WriteFiles("jsonl", limits=FileLimits(2))), range(3))
    assert [file.part.records for file in partitions.list_files(io.BytesIO(limited.inline))] == [
        2,
        1,
    ]


def test_only_the_last_stage_stores_columns_for_a_table(path):
    def write(program, number, input):
        writer = program.for_task(stage_task(number, input)).open_writer(path, False)
        return write_values(writer, [{"a": n} for n in range(64)])

    for output, input in [
        (STORE, 0),
        (plan.FirstOfGroups(), None),
        (plan.SortGroups(1, True), None),
    ]:
        stages = [stage(output=output)] * 2
        for_table = program_of(*stages, is_for_table=True)
        assert (
            write(program_of(*stages), 2, input)
            == write(for_table, 1, input)
            != write(for_table, 2, input)
        )


def test_reduce_task_saves_only_if_no_step_or_other_reader_follows():
    def find(*stages, saves_early=True, input=None, **task):
        return (
            program_of(*stages, saves_early=saves_early)
            .for_task(stage_task(1, input, **task))
            .saving_input
        )

    first, last = stage(output=SUM), stage(reads=1)
    assert find(first, stage(), replace(last, feeds=stage(reads=2).feeds + last.feeds)) == (3, 1)
    assert find(replace(first, later=plan.LaterSteps((REPR,))), stage(REPR, reads=1)) == (2, 0)
    assert find(first, stage(REPR, reads=1)) is find(first, last, last) is None
    for obstacle in ({"saves_early": False}, {"input": 0}, {"trace_step": Mock()}):
        assert find(first, last, **obstacle) is None


def test_early_save_replaces_only_large_parts_and_merges_the_tallies(path):
    def save(size, outcome, written=None):
        path.write_text("pickles")
        run.return_value = outcome, written
        reduced = ReduceOutput(
            OutputPart(3, b"", BlockRef("", size, b"")),
            Counts(),
            Tally((("b", 1),), warnings=(("x", "X"),), steps=(1,)),
        )
        order = replace(order_for(None, skipping="skipping"), side_inputs=("side",))
        return early_save.save_part(reduced, path, (4, 2), order, LocalInput(digests=False), run)

    run = Mock()
    large = plan.MERGED_BYTES + 1
    part = OutputPart(3, b"csv", None)
    saved = MapOutput(
        "",
        (),
        Counts(),
        Tally((("a", 1), ("b", -3)), warnings=(("y", "Y"),), steps=(2,)),
        kept=KeptOutput(part),
    )
    for size, outcome in [
        (large - 1, saved),
        (large, "failed"),
        (large, replace(saved, kept=None)),
    ]:
        reduced, kept = save(size, outcome)
        assert (reduced.part.size_bytes, kept.read_text()) == (size, "pickles")
    tally = Tally((("a", 1), ("b", -2)), warnings=(("x", "X"), ("y", "Y")), steps=(1, 2))
    assert save(large, saved) == (ReduceOutput(part, Counts(), tally), None)
    assert not path.exists()
    order, local, written = run.call_args.args
    assert (order.attempt.stage, order.skipping, order.side_inputs) == (4, None, ())
    assert (order.work.input, order.work.patience_s, order.work.split.first_index) == (
        2,
        float("inf"),
        0,
    )
    assert local == LocalInput(split=path, digests=False)
    written.write_text("csv")
    assert save(large, saved, written)[1].read_text() == "csv"


def job(combine=None, sorts=False, passes_keys=False, records_max=None):
    return JobProgram(
        divmod, "retry", (max, combine, sorts), passes_keys=passes_keys, records_max=records_max
    )


def test_job_stores_keys_only_if_they_are_needed():
    cases = [
        (False, False, "", "line", None),
        (True, False, "f", "line", "k"),
        (False, True, "f", "line", "k"),
        (False, True, "", "key", "k"),
    ]
    for passes_keys, is_keyed, file, unit, key in cases:
        task = stage_task(is_keyed=is_keyed, locate=Mock(return_value=(file, "line", 7)))
        mapper = job(passes_keys=passes_keys, records_max=2).for_task(task).map
        for store in (mapper.begin().call, mapper.begin().call):
            assert [pair for n in range(3) for pair in store("k", n)] == [
                ((file, unit, 7), (key, n)) for n in range(2)
            ]


def test_seeded_job_passes_seed_paths_to_its_calls():
    program = job()
    program.seeded = SimpleNamespace(seeder="seeder", find_seed_path=str.upper)
    assert [*program.for_task(stage_task()).map("k", 1)] == [(("f", "line", 7), ("K", (None, 1)))]
    managed = program.for_task(stage_task(2)).managed
    assert (managed.seeder, managed.retry, managed.spreads, program(7, 2)) == (
        "seeder",
        "retry",
        True,
        (3, 1),
    )


def test_job_validates_the_pairs_of_each_call(path):
    for file, unit in [("f", "line"), ("", "")]:
        functions = job().for_task(stage_task(2, locate=Mock(return_value=(file, "line", 7))))
        functions.managed.take_result = iter([[("a", 1)], [], [([], 1)]]).__next__
        assert functions.map(0, 0) + functions.map(0, 0) == [((file, unit, 7), [("a", 1)])]
        with pytest.raises(RejectedPair):
            functions.map(0, 0)
    for pair, kind in [((Unpicklable(), 1), BadKeyError), ((1, Unpicklable()), BadPairError)]:
        with pytest.raises(UserCodeFailure, match="from map") as caught:
            write_values(functions.open_writer(path, False), [[pair]])
        assert (caught.value.kind, caught.value.unpicklable) == (kind, True)


def test_sorting_job_weighs_sampled_keys_unless_it_combines(path):
    writer = job(sorts=True).for_task(stage_task(2)).open_writer(path, False)
    write_values(writer, [[(key, 0) for key in keys] for keys in ("dcaa", "aab")])
    path.write_bytes(writer.sample().inline)
    for combine, bounds in [(None, ["b"]), (max, ["c"])]:
        assert job(combine, True).for_task(stage_task(3, samples={2: path})).bounds() == bounds
    assert (
        job(sorts=True).for_task(stage_task(3, None)).bounds
        is job().for_task(stage_task(3)).bounds
        is None
    )


def test_each_writer_computes_a_digest_only_on_request_and_closes_its_file(path, monkeypatch):
    monkeypatch.setattr(result_writer, "INLINE_BYTES_MAX", 0)
    kinds = [
        STORE,
        PAIRS,
        plan.StoreRows(),
        plan.StoreBest(1, False),
        plan.WriteFiles("jsonl"),
        plan.WriteFiles("csv"),
        plan.WritePartitions("csv", ("a",)),
    ]
    for output in kinds:
        functions = build(stage(plan.FilterItems(bool), output=output))
        for digests in (False, True):
            part = write_pairs(
                functions.open_writer(path, digests), run_map(functions, [(1, {"a": 1})])
            )
            assert (part.ref.digest != UNCHECKED, part.size_bytes) == (digests, path.stat().st_size)


def test_only_parquet_and_table_outputs_take_whole_frames():
    frame = pa.table({"a": [1, 1], "b": [2, 3]})
    cases = [
        (plan.WriteFiles("parquet"), True),
        (plan.WritePartitions("parquet", ("a",)), True),
        (plan.WriteFiles("csv"), False),
        (STORE, False),
    ]
    for output, is_whole in cases:
        pairs = run_map(build(stage(plan.FlatMapItems(pa.table), output=output)), [frame])
        assert (len(pairs), "<2 rows of" in repr(pairs)) == (2, is_whole)
    assert not files.accepts_frames(plan.WriteResults("parquet"))
    planned = stage(plan.MapFrames(lambda parts: parts[0].table, 2, True), plan.KeepFrames())
    assert [rows.table for rows in run_map(build(planned), frame.to_batches())] == [frame]


def test_meter_counts_the_items_of_the_tasks_feed():
    planned = stage(plan.FilterItems(bool, label=ONE), output=replace(SUM, label=TWO))
    program = program_of(stage(), replace(planned, feeds=stage().feeds + planned.feeds))
    meter = program.create_meter(stage_task(2, 1))
    run_map(program.for_task(stage_task(2, 1, meter=meter)), [(), (1, 1)])
    assert {one.name: one.items_out for one in meter.finish(Counts(2))} == {
        "read": 2,
        "one": 1,
        "two": None,
    }
    assert [one.name for one in program.create_meter(stage_task(2, None)).finish(Counts())] == [
        "two"
    ]


def test_idle_slots_matter_only_if_the_following_stages_can_be_shared(path, monkeypatch):
    monkeypatch.setattr(later_steps, "CHECK_S", -1)
    shuffling = stage(BATCHES, BATCHES, output=SUM, later=plan.LaterSteps((REPR,)))
    for following, shared, expected in [
        (stage(), 2, True),
        (stage(), 0, False),
        (shuffling, 2, False),
    ]:
        task = stage_task(1, None, has_idle_slots=Mock())
        functions = program_of(shuffling, following, shared_stages=shared).for_task(task)
        write_values(functions.open_writer(path, False), [1])
        assert task.has_idle_slots.called is expected


def test_partition_files_get_the_known_column_types(path):
    column = Column("b", arrow=pa.schema({"b": pa.date32()}).serialize().to_pybytes())
    functions = build(
        stage(output=plan.WritePartitions("parquet", ("a",), schema=Schema((column,))))
    )
    data = write_pairs(
        functions.open_writer(path, False), run_map(functions, [{"a": 1, "b": None}])
    ).inline
    [file] = partitions.list_files(io.BytesIO(data))
    assert pq.read_schema(io.BytesIO(data[: file.size_bytes])).types == [pa.date32()]
