"""What a plan reports about its stages, and the step metrics that are derived from it."""

from types import SimpleNamespace
from unittest.mock import Mock

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.calls import CallPolicy
from map_reduce.execution.current_step import ROWS_READ, with_step_label
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.pipeline import step_meter
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.stages import Stage, StageInput
from map_reduce.messages.work import Counts
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.task_boundaries import shows_borders

STORE = plan.StoreItems()
MAP = plan.MapItems(str)
FILTER = plan.FilterItems(bool)
BATCHES = plan.MapBatches(list, 4)
FRAMES = plan.MapFrames(list, 8, reads_batches=True)
DEFAULT = plan.ResultRule(list)


def stage(*operations, output=STORE, reads=0, later=None):
    return plan.PlannedStage(
        "name", (plan.Feed(StageInput(reads, 3), operations),), output, later=later
    )


def test_master_receives_each_property_of_a_stage():
    shuffle = {"is_map_only": False}
    quick = {**shuffle, "reduces_quickly": True}
    call = plan.CallItems(str, CallPolicy(), "map", rule=DEFAULT)
    cases = [
        (stage(MAP), {}),
        (stage(BATCHES), {"records_at_a_time": 4}),
        (stage(MAP, plan.WriteBatches(len, 9)), {"records_at_a_time": 9, "is_write": True}),
        (stage(BATCHES, plan.WriteBatches(len, 9)), {"records_at_a_time": 4}),
        (stage(output=plan.StoreItems(True)), {"keeps_origins": True}),
        (stage(output=plan.StoreItems(limit=0)), {"records_at_a_time": 0, "joined_bytes": 0}),
        (stage(plan.RecutBatches(4)), {"records_at_a_time": 0, "joined_bytes": plan.REBATCH_BYTES}),
        (stage(call, MAP), {"calls": CallLimits(step=""), "joined_bytes": 0, "has_default": True}),
        (stage(plan.TakeAnswers(str, DEFAULT)), {"has_default": True}),
        (stage(plan.TakeAnswers(str, plan.ResultRule(None))), {}),
        (stage(output=plan.StoreBest(1, True)), {}),
        (stage(output=plan.SortGroups(2, False)), {**quick, "samples": (2,)}),
        (stage(output=plan.SortGroups(2, True)), {**quick, "samples": (2,), "reverses": True}),
        (stage(output=plan.JoinGroups("inner", (2, 1))), {**shuffle, "samples": (2, 1)}),
        (stage(output=plan.ReduceGroups(reducers.sum, None)), quick),
        (stage(output=plan.ReduceGroups(max, None)), shuffle),
        (
            stage(output=plan.ReduceGroups(Mock(reducers.Reducer, calls_functions=True), None)),
            shuffle,
        ),
        (stage(output=plan.CollectGroups()), quick),
        (stage(output=plan.CollectGroups((BATCHES,))), {**shuffle, "records_at_a_time": 4}),
    ]
    plain = Stage("name", (StageInput(0, 3),), joined_bytes=plan.MERGED_BYTES)
    for planned, fields in cases:
        assert planned.describe_for_master() == replace(plain, **fields)


def test_call_limits_include_the_whole_policy():
    policy = CallPolicy(2, 1.5, calls_max=9, calls_spent=4)
    call = plan.CallOnce(
        str, policy, "map", stage=5, label=StepLabel(1, "step 1, map(map_batches)")
    )
    limits = CallLimits(2, 1.5, calls_max=9, calls_spent=4, step=call.label.text, items_stage=5)
    batched = {"has_batches": True, "items_stage": 0}
    cases = [
        ({"rule": DEFAULT}, {}),
        ({"policy": replace(policy, calls_max=0)}, {"calls_max": 0}),
        ({"policy": replace(policy, calls_max=0), "rule": DEFAULT}, {"calls_max": None}),
        ({"policy": replace(policy, calls_max=None), "rule": DEFAULT}, {"calls_max": None}),
        ({"policy": replace(policy, per_item=True)}, batched),
        (
            {"label": StepLabel(1, "1, map_batches(f())")},
            {**batched, "step": "1, map_batches(f())"},
        ),
    ]
    for changes, fields in cases:
        assert plan.get_call_limits(replace(call, **changes)) == replace(limits, **fields)
    assert replace(call, policy=CallPolicy(), rule=DEFAULT).stand_in is None


def test_batch_sizes_and_visibility_of_task_boundaries():
    cases = [
        ((MAP, FILTER), 1, 1, False),
        ((MAP, BATCHES, FILTER), 4, 4, False),
        ((FILTER, plan.SampleItems(1, 1), plan.PlaceByPosition(), BATCHES), 4, 4, True),
        ((FILTER, BATCHES), 4, 4, True),
        ((plan.FlatMapItems(list), BATCHES), 1, 4, True),
        ((BATCHES, plan.MapFrames(list, 8)), 4, 8, True),
        ((plan.MapFrames(list, 8),), 8, 8, False),
        ((FRAMES,), 1, 1, True),
        ((FRAMES, BATCHES), 1, 1, True),
        ((replace(FRAMES, counts_frames=True),), 1, 1, False),
        ((plan.MapBatches(plan.keep_batch, 4),), 4, 4, True),
    ]
    for operations, *expected in cases:
        planned = stage(*operations)
        assert [
            planned.feeds[0].batch_records,
            planned.batch_size,
            shows_borders([planned]),
        ] == expected


def test_other_feeds_and_later_stages_can_show_task_boundaries():
    combining = stage(output=plan.ReduceGroups(max, max))
    for stages in ([combining], [stage(), combining], [stage(), stage(), stage(BATCHES)]):
        assert shows_borders(stages)
    assert not shows_borders([stage(output=plan.ReduceGroups(max, None))])
    for size, expected in [(8, False), (6, True)]:
        feeds = stage(BATCHES).feeds + stage(plan.MapBatches(list, size)).feeds
        assert shows_borders([plan.PlannedStage("", feeds, STORE)]) is expected


def test_line_numbers_are_needed_for_origins_seed_paths_and_digests():
    for planned in (
        stage(output=plan.StoreItems(True)),
        stage(MAP, plan.PlaceByPosition()),
        stage(plan.DigestItems()),
    ):
        assert plan.PipelinePlan((stage(), planned)).needs_line_numbers
    assert not plan.PipelinePlan((stage(MAP),)).needs_line_numbers


TEXTS = [
    "seeding at x",
    "step 1, filter",
    "step 2, sort",
    "step 2, sort",
    "step 2, ties",
    "step 2, sort",
    "step 13, map",
    "save",
]
LABELS = [StepLabel(*pair) for pair in enumerate(TEXTS)]


def make_meter(number, is_reduce=False, has_later=False):
    """Return a meter for a stage of: read, filter, sort (in two stages), map, save."""
    parts = [replace(MAP, label=label) for label in LABELS]
    parts[3] = plan.MapItems(DropColumns(()), label=LABELS[3])
    stages = (
        stage(*parts[:4]),
        stage(
            parts[4],
            output=plan.SortGroups(1, False, label=LABELS[5]),
            reads=1,
            later=plan.LaterSteps((parts[6],)) if has_later else None,
        ),
        stage(parts[6], output=plan.WriteFiles("csv", label=LABELS[7]), reads=2),
    )
    planned = stages[number - 1]
    return step_meter.StepMeter(
        step_meter.StepMap(plan.PipelinePlan(stages)),
        planned,
        None if is_reduce else planned.feeds[0],
    )


def watch(meter, items_by_label):
    counts = [StepCount(StepLabel(number, "")) for number in items_by_label]
    for count in counts:
        count.items_out = items_by_label[count.label.number]
    meter.watch(counts)
    return counts


def finish(meter):
    figures = meter.finish(Counts(records_in=12, records_reused=2, records_out=7))
    return {f"{one.name} {one.number}": (one.items_in, one.items_out) for one in figures}


def test_items_are_counted_where_they_enter_and_leave_a_step():
    cases = [
        (
            make_meter(1),
            {0: 10, 1: 6, 2: 6, 3: 6},
            {"read 3": (None, 10), "filter 1": (10, 6), "sort 2": (6, None)},
        ),
        (make_meter(1), {ROWS_READ.number: 99}, {"read 3": (None, 99)}),
        (make_meter(2), {4: 10, 5: 10}, {}),
        (make_meter(2, True), {}, {"sort 2": (None, 7)}),
        (
            make_meter(2, True, True),
            {5: 4, 6: 3},
            {"sort 2": (None, 4), "map 13": (4, 3), "save 0": (3, None)},
        ),
        (make_meter(3), {6: 9, 7: 9}, {"map 13": (10, 9), "save 0": (9, None)}),
        (make_meter(3, has_later=True), {6: 1}, {"map 13": (None, 1), "save 0": (1, None)}),
    ]
    for meter, counts, expected in cases:
        for _ in range(2):
            watch(meter, counts)
            assert finish(meter) == expected


def test_shortcut_counts_at_least_one_item_per_record():
    meter = make_meter(3)
    meter.has_shortcut = True
    for counted, expected in [(3, 10), (15, 15)]:
        watch(meter, {6: counted})
        assert finish(meter)["map 13"] == (10, expected)


def test_discarded_counts_are_omitted():
    for meter, expected in [(make_meter(3), 1), (make_meter(2, True, True), 101)]:
        watch(meter, {6: 1})
        meter.commit_counts()
        [count] = watch(meter, {6: 10})
        meter.discard_counts()
        count.items_out += 100
        assert finish(meter)["map 13"][1] == expected


def test_time_goes_to_the_innermost_step_or_else_to_input_or_output():
    cases = [
        (1, [0, 1], True, step_meter.SEEDING.name),
        (1, [3], False, step_meter.PRUNING.name),
        (1, [], True, "read"),
        (2, [], True, "sort"),
        (3, [], True, step_meter.BETWEEN_STAGES.name),
        (3, [], False, "save"),
    ]
    for number, running, is_reading, name in cases:
        meter = make_meter(number)
        frames = [
            SimpleNamespace(f_code=with_step_label(LABELS[at], finish).__code__) for at in running
        ]
        meter.sample(frames, is_reading, 1)
        meter.sample(frames, is_reading, 2)
        assert {one.name: one.seconds for one in meter.finish(Counts()) if one.seconds} == {name: 3}
        assert not any(one.seconds for one in meter.finish(Counts()))


def test_call_stage_attributes_all_time_to_its_call_under_a_safe_name():
    label = StepLabel(1, "step 1, \ud800 s3://user:secret@bucket/ " + "x" * 200)
    planned = stage(plan.CallItems(str, CallPolicy(), "map", label=label))
    meter = step_meter.StepMeter(
        step_meter.StepMap(plan.PipelinePlan((planned,))), planned, planned.feeds[0]
    )
    meter.sample([], True, 1)
    meter.sample([], False, 2)
    [call] = [one for one in meter.finish(Counts()) if one.seconds]
    assert (call.kind, call.seconds) == ("step", 3)
    assert len(call.name.encode()) < 120
    assert "secret" not in call.name


def test_progress_needs_a_new_call_and_no_stuck_generator():
    meter = make_meter(1)
    moving, slow = watch(meter, {1: 0, 2: 0})
    slow.generator_s = 5
    for timeout_s, expected in [(5, True), (4, False)]:
        moving.has_moved = True
        assert [meter.has_moved(timeout_s), meter.has_moved(9)] == [expected, False]


def test_only_reducers_with_user_code_can_return_user_objects():
    for calls, has_code in [(True, True), (True, False), (False, True)]:
        reducer = Mock(reducers.Reducer, calls_functions=calls, has_user_code=has_code)
        assert plan.ReduceGroups(reducer, None).can_return_user_objects is (calls and has_code)
