"""The decisions of the planner's smaller passes, on pipelines that are never run."""

import warnings

import pytest
from msgspec.structs import replace
from planning import ACTION, read

from map_reduce import Csv, Options, reducers
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.jobs.submission import PipelineStages
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning import frames, task_memory
from map_reduce.client.pipeline.planning.compiler import compile_plan
from map_reduce.client.pipeline.planning.flows import find_head
from map_reduce.client.pipeline.planning.known_columns import (
    DEPTH_MAX,
    find_columns,
    find_schema,
    find_table_schema,
    union_schemas,
)
from map_reduce.client.pipeline.planning.limited_steps import warn_about_limited_steps
from map_reduce.client.pipeline.planning.mixed_columns import check_concatenated_columns
from map_reduce.client.pipeline.planning.planner import BEST_ITEMS_MAX, FUSED_MAX, plan_pipeline
from map_reduce.client.pipeline.planning.safe_steps import STEPS_MAX, are_stored_rows_safe
from map_reduce.errors import ConfigError
from map_reduce.messages import Rows, TextFormat
from map_reduce.messages.stages import StageInput
from map_reduce.plan import plan
from map_reduce.scheduling.jobs.partitioning import REDUCE_TASK_BYTES_MAX
from map_reduce.util.schema import UNKNOWN, Column, Schema

ITEMS = read([1, 2])
STORE, COUNT = plan.StoreItems(), plan.CountItems()


@pytest.fixture
def tables(tmp_path):
    """Two tables that share the column k."""
    (tmp_path / "a.csv").write_text("k,n,text,own\n1,2,x,y\n")
    (tmp_path / "b.csv").write_text("k,extra\n1,z\n")
    left = read(Csv(tmp_path / "a.csv", types={"n": int, "own": len}))
    return left, read(Csv(tmp_path / "b.csv"))


def typed(*columns):
    """Return a pipeline whose source claims to have these columns."""
    pipeline = read([{}])
    pipeline._step.sources[0].schema = lambda with_types: Schema(columns)
    return pipeline


def plan_of(pipeline, output=STORE, **settings):
    return plan_pipeline(pipeline._step, ACTION, output, **settings).plan


def list_warnings(function, *arguments, **keywords):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function(*arguments, **keywords)
    return [str(warning.message) for warning in caught]


def test_aggregate_has_the_type_that_its_reducer_returns():
    kinds = "bool", "int", "float", "Decimal", "str"
    data = typed(*(Column(kind, kind) for kind in kinds))
    averages = "float", "float", "float", "Decimal", ""
    for same_results, expected in [
        ([reducers.sum], ("int", "int", "float", "Decimal", "")),
        ([reducers.mean, reducers.stdev, reducers.median], averages),
        ([reducers.min, reducers.max, reducers.first, reducers.last], kinds),
        ([reducers.count, reducers.count_distinct], ("int",) * 5),
    ]:
        for reducer in same_results:
            result = data.aggregate(["str", "int"], **{f"_{one}": (one, reducer) for one in kinds})
            columns = find_schema(result._step).columns
            assert [column.type for column in columns] == ["str", "int", *expected], reducer


def test_union_of_schemas_keeps_only_what_holds_for_both_inputs():
    text, unseen = Column("a", "str"), Column("a", "str", is_unseen=True)
    stored = Column("a", "int", arrow=b"1", saved=b"2")
    for one, other, expected in [
        (text, unseen, text),
        (unseen, replace(unseen, arrow=b"1"), unseen),
        (stored, stored, stored),
        (stored, replace(stored, saved=b""), replace(stored, saved=b"")),
        (stored, replace(stored, arrow=b"3"), Column("a", "int")),
        (stored, Column("a", "float"), Column("a", "float")),
        (stored, text, Column("a")),
        (Column("a", "datetime"), Column("a", "datetime", has_zone=True), Column("a")),
    ]:
        parts = [Schema((one,)), Schema((other,))]
        assert union_schemas(parts) == union_schemas(parts[::-1]) == Schema((expected,))
    assert union_schemas([Schema((text,)), UNKNOWN]) == Schema((Column("a"),))


def test_columns_are_known_only_where_the_steps_guarantee_them():
    left, right = typed(Column("a")), typed(Column("b"))
    names = {"inner": "ab", "left": "ab", "semi": "a", "anti": "a", "right": "", "outer": ""}
    for how, expected in names.items():
        joined = left.join(right, len, how).limit(1)
        assert "".join(find_table_schema(joined._step).names) == expected
    for unknown in left.join(ITEMS, len), ITEMS.join(left, len, merge=True), ITEMS.assign(a=len):
        assert not find_table_schema(unknown._step)
    for _ in range(DEPTH_MAX):
        left = left.rebalance()
    assert find_columns(left._step) == ("a",)
    assert find_columns(left.rebalance()._step) == ()


def test_concat_rejects_only_a_used_column_with_strings_and_numbers():
    def count(pipeline, is_used=True):
        ordered = steps.topological_order(pipeline._step)
        try:
            check_concatenated_columns(ordered, lambda *_: is_used)
        except ConfigError:
            return 1
        return 0

    text = typed(Column("a", "str"), Column("b", "str"))
    numbers = typed(Column("a", "int"))
    assert count(text.concat(typed(Column("a", "date"), Column("b", "bool")))) == 1
    assert count(numbers.assign(a="a").concat(text).assign(b=len)) == 1
    assert count(text.concat(numbers), is_used=False) == 0
    assert count(text.concat(numbers).assign(a=len)) == 0
    assert count(text.concat(typed(Column("a", "list"), Column("c", "int")))) == 0
    assert count(numbers.concat(typed(Column("a", "str", is_unseen=True)))) == 0


def test_deduplicated_step_handles_call_results_as_its_method_does():
    for method in "map", "filter", "flat_map", "map_batches":
        size = {"size": 2, "per_item": True} if method == "map_batches" else {}
        stages = plan_of(getattr(ITEMS, method)(str, dedupe=True, **size)).stages
        [call] = [stage.call for stage in stages if stage.call]
        assert (call.method, call.batch_size, call.step_method) == ("map", 0, method)
        assert call.stage == 1
        assert stages[-1].operations[0].label == call.label


def test_feed_is_pruned_only_if_its_rows_are_not_stored_for_a_step_that_can_fail(tables):
    def list_unread(pipeline, output=STORE):
        planned = compile_plan(
            pipeline._step,
            ACTION,
            output,
            options=Options(on_bad_record="skip"),
            runner=None,
            get_items=None,
        )
        stages = planned.plan.stages
        # A join's last stage can read a table too, but it stores no rows.
        feeds = (feed for stage in stages[:-1] or stages for feed in stage.feeds)
        return {name for feed in feeds for name in feed.unread}

    left, right = tables
    for how in "semi", "anti":
        assert list_unread(left.join(right, "k", how).map(lambda row: row["n"])) == {"extra"}
    assert list_unread(left.join(right, "k").map(lambda pair: pair[0]["n"])) == set()
    assert list_unread(right.sort("k").map(lambda row: row["k"])) == set()
    assert list_unread(right.assign(a="k").sort("a").map(lambda row: row["k"])) == set()
    assert list_unread(right.distinct("k").map(lambda row: row["k"])) == set()
    assert list_unread(right.select("k").sort("k").map(str)) == {"extra"}
    assert list_unread(right.count_by("k")) == {"extra"}
    assert list_unread(right.filter(lambda row: row["k"]), COUNT) == {"extra"}
    assert list_unread(right.sort("k").select("k")) == {"extra"}


def test_stored_rows_are_safe_only_if_later_steps_use_known_simple_columns(tables):
    left, right = tables
    by_key = right.sort("k")
    shared = right.select("k")
    long = by_key
    for _ in range(STEPS_MAX - 2):
        long = long.sort("k")
    csv, parquet = plan.WriteFiles("csv"), plan.WriteFiles("parquet")
    cases = [
        (by_key, STORE, True),
        (by_key, None, False),
        (by_key, parquet, True),
        (by_key, plan.WriteFiles("txt"), False),
        (by_key, plan.WritePartitions("csv", ("k",)), False),
        (by_key.limit(1), COUNT, True),
        (by_key.map(str), STORE, False),
        (by_key.select("missing"), STORE, False),
        (by_key.count_by("k").map(str), None, True),
        (by_key.aggregate(n=("k", reducers.max)), None, True),
        (by_key.reduce_by_key(reducers.sum), STORE, False),
        (long, STORE, True),
        (long.sort("k"), STORE, False),
        (right, STORE, False),
        (shared.join(shared.select("k"), "k"), STORE, True),
        (shared.join(shared.select("k", a="missing"), "k"), STORE, False),
        (right.sort(len), STORE, False),
        (right.concat(right).sort("k"), STORE, False),
        (right.filter(lambda row: row["k"]).sort("k"), STORE, True),
        (right.filter(lambda row: print(row)).sort("k"), STORE, False),
        (left.sort(("k", "n")).select("own"), STORE, True),
        (left.sort(("k", "own")), STORE, False),
        (left.sort("k"), csv, False),
        (left.select("n").sort("n"), csv, True),
        (left.select("n").sort("n"), parquet, False),
        (left.join(right, "k", merge=True), STORE, True),
        (left.join(right, "n"), STORE, False),
        (left.join(right, "k"), plan.WriteFiles("txt"), False),
    ]
    for number, (pipeline, output, expected) in enumerate(cases):
        assert are_stored_rows_safe(pipeline._step, output) == expected, number


def test_table_is_read_as_record_batches_only_if_all_feeds_take_frames_and_none_skips():
    on_frames = plan.Feed(StageInput(), (plan.MapFrames(len, 5), plan.MapItems(str)))
    on_rows = plan.Feed(StageInput(), (plan.MapItems(str),))
    for kind, skips, other, expected in [
        ("table", False, on_frames, "batches"),
        ("table", False, replace(on_rows, input=StageInput(1)), "batches"),
        ("table", False, replace(on_rows, input=StageInput(source=1)), "batches"),
        ("table", False, on_rows, "table"),
        ("table", True, on_frames, "table"),
        ("batches", True, on_frames, "batches"),
        ("bytes", False, on_frames, "bytes"),
    ]:
        data = FileInput(("a",), TextFormat(rows=Rows(kind=kind)), skip_unreadable=skips)
        pipeline = plan.PipelinePlan((plan.PlannedStage("", (on_frames, other), STORE),))
        pipeline, [changed, unchanged] = frames.with_batch_sources(pipeline, [data, data])
        first, second = pipeline.stages[0].feeds[0].operations
        assert (changed.format.rows.kind, first.reads_batches) == (expected, expected == "batches")
        assert (unchanged, second) == (data, plan.MapItems(str))
    items = object()
    assert frames.with_record_batches(on_frames, items) == (on_frames, items)


def test_frames_count_as_records_only_in_stages_whose_tasks_can_be_divided():
    feed = plan.Feed(StageInput(), (plan.MapFrames(len, 5, reads_batches=True),))
    first = plan.PlannedStage("", (feed,), STORE)
    for later, shared_stages, expected in [
        (plan.MapItems(str), 2, True),
        (plan.MapItems(str), 1, False),
        (plan.MapBatches(list, 5), 2, False),
    ]:
        last = plan.PlannedStage("", (plan.Feed(StageInput(1), (later,)),), STORE)
        result = frames.with_frames_as_records(plan.PipelinePlan((first, last)), shared_stages)
        assert result.stages[0].operations[0].counts_frames == expected


def test_costly_step_causes_a_warning_only_if_a_limit_stops_its_tasks():
    costly = ITEMS.map(print)
    for pipeline, is_limited, expected in [
        (costly, False, 0),
        (costly.map(print).rebalance(), True, 1),
        (costly.sort(), True, 0),
        (ITEMS.concat(costly).map(abs).limit(1), False, 1),
        (costly.rebalance().limit(1), False, 0),
        (costly.limit(1).concat(costly), False, 0),
        (costly.map(abs, retry=1).limit(1), False, 0),
        (ITEMS.map(print, retry=1), True, 0),
        (ITEMS.map(abs).limit(1).map(print), False, 0),
    ]:
        found = list_warnings(warn_about_limited_steps, pipeline._step, is_limited=is_limited)
        assert len(found) == expected
        assert all("repeats map(print)" in text for text in found)


def test_preview_runs_in_rounds_only_after_the_stages_that_need_all_items():
    counts = ITEMS.count_by()
    for pipeline, expected in [
        (ITEMS.map(abs), 0),
        (ITEMS.map(abs, retry=1), 0),
        (counts.map(len), None),
        (counts.map(len, retry=1), 1),
        (ITEMS.limit(1).map(abs, retry=1), 1),
        (counts.concat(counts.count_by()).map(len, retry=1), None),
        (ITEMS.join(ITEMS, abs).map(len, retry=1), 4),
    ]:
        assert find_head(plan_of(pipeline, plan.StoreItems(limit=5)).stages) == expected


def test_sort_keeps_only_its_best_items_if_only_a_small_limit_reads_it():
    ordered = ITEMS.sort()
    for pipeline, expected in [
        (ordered.limit(BEST_ITEMS_MAX), True),
        (ordered.limit(BEST_ITEMS_MAX + 1), False),
        (ordered.limit(0), False),
        (ordered.filter(bool).limit(1), False),
        (ordered.limit(1).concat(ordered), False),
    ]:
        assert isinstance(plan_of(pipeline).stages[0].output, plan.StoreBest) == expected


def test_long_chain_of_steps_is_split_into_stages_of_limited_depth():
    pipeline = ITEMS
    for _ in range(FUSED_MAX + 1):
        pipeline = pipeline.map(abs)
    assert [len(stage.operations) for stage in plan_of(pipeline).stages] == [FUSED_MAX, 1]


def test_task_size_is_limited_by_memory_only_if_results_cannot_depend_on_it():
    def limit(hides_splits, memory_bytes):
        fields = dict.fromkeys(PipelineStages._fields) | {"hides_splits": hides_splits}
        return task_memory.limit_task_size(PipelineStages(**fields), memory_bytes).task_bytes_max

    assert limit(True, 5 * task_memory.MEMORY_PER_TASK_BYTE) == 5
    assert limit(True, 1 << 60) == REDUCE_TASK_BYTES_MAX
    assert limit(False, 1 << 20) is None
