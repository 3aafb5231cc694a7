"""The options that an attempt accepts, and the fields that it reports in its outcome."""

import gc
from unittest.mock import Mock

import pytest
from execution_runs import items_split, reduce_work, results_of
from msgspec.structs import replace
from worker_fakes import (
    Clock,
    Node,
    Unpicklable,
    as_list,
    assert_fields,
    fail,
    fresh_process,  # noqa: F401
    load_values,
    make_order,
    map_only,
    write_split,
)

from map_reduce import counter, maps, origin, reducers
from map_reduce.errors import ProtocolError
from map_reduce.execution.attempt import GC_THRESHOLD, run_attempt
from map_reduce.execution.diagnostics.error_causes import SetUpAborted
from map_reduce.execution.pipeline.staged_functions import StagedFunctions
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.shuffle.memory import MemoryGauge
from map_reduce.execution.stages import select_functions
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.execution.user_code.task_view import SPLITS_MAX, TaskView
from map_reduce.messages.cache import CachedSplit, CacheWork
from map_reduce.messages.identifiers import UNCHECKED, digest_of
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import BlockRef, BlockText, SplitGroup, TextFormat
from map_reduce.messages.tally import Skipping
from map_reduce.messages.work import (
    AttemptId,
    BatchSearch,
    Cause,
    CheckWork,
    CountWork,
    MapWork,
    ReduceWork,
    Rest,
    SampleWork,
    SideInput,
    TaskRules,
    WholeWork,
)
from map_reduce.pickling import PROCESS
from map_reduce.plan.labels import StepLabel
from map_reduce.readers import split_reader
from map_reduce.readers.storage.local import file_fingerprint
from map_reduce.util.record_clock import task_setup
from map_reduce.util.running_task import running_task
from map_reduce.util.user_warnings import warn

SPLIT = items_split([*"abca"])
PAIRS = LoadedFunctions(lambda number, item: [(item, number)], as_list, None)
STEP = StepLabel(1, "step 1")


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_each_kind_of_task_reports_its_counts(node, tmp_path, monkeypatch):
    clock = Clock(monkeypatch)

    def map(number, item):
        clock.elapsed_s += 1
        counter("z" if number < 3 else "a").add()
        return [(item, number), (item, -number)]

    PROCESS.write_memmaps = lambda: warn("wrote")
    PROCESS.rng_checks.append(lambda: warn("drew"))
    functions = PAIRS._replace(map=map, growth_bytes_max=1 << 30)
    mapped = node.attempt(MapWork(SPLIT, 2), functions, gauge=MemoryGauge(1 << 40, int))
    size = node.path.stat().st_size
    assert_fields(mapped.counts, records_in=4, bytes_in=len(SPLIT.data), records_out=8, user_s=2)
    assert_fields(mapped.counts, bytes_out=size, spilled_bytes=0, memory_bytes_max=1 << 30)
    assert mapped.tally.counters == (("a", 1), ("z", 3))
    assert [*dict(mapped.tally.warnings)] == ["wrote", "drew"]
    work, local = reduce_work([(node.path.rename(tmp_path / "mapped-0"), mapped.sizes)], 0, 2)
    reduced = Node(tmp_path).attempt(work, functions, local)
    assert_fields(reduced.counts, records_in=8, records_out=3)
    assert 0 < reduced.counts.bytes_in <= size
    assert (reduced.counts.bytes_out, reduced.last_partition) == (len(reduced.part.inline), 2)
    whole = Node(tmp_path).attempt(
        WholeWork(SPLIT, partitions=7), functions, rules=TaskRules(memory_mb_max=64)
    )
    assert_fields(whole.counts, records_in=4, bytes_in=len(SPLIT.data), memory_bytes_max=32 << 20)
    assert [key for key, _ in results_of(whole, None)] == [*"abc"]
    kept = node.attempt(MapWork(SPLIT, 2), map_only(map))
    assert_fields(kept.counts, records_in=4, records_out=8, bytes_out=len(kept.kept.part.inline))
    assert (kept.sizes, node.path) == ((0, 0), None)


@pytest.mark.parametrize("kind", ["map-only", "reduce", "reduce with writer"])
def test_large_results_are_digested_and_compressed_on_request(node, kind):
    def run(**local):
        functions = map_only(lambda number, item: [(number, item * 100_000)])
        if kind == "map-only":
            return node.attempt(MapWork(SPLIT, 1), functions, LocalInput(**local)).kept.part.ref
        if kind == "reduce":
            functions = functions._replace(open_writer=None)
        return node.attempt(WholeWork(SPLIT), functions, LocalInput(**local)).part.ref

    assert run(digests=False).digest == UNCHECKED
    plain = run()
    assert plain.digest == digest_of(node.path.read_bytes())
    compressed = run(compresses=True)
    data = node.path.read_bytes()
    assert compressed == BlockRef("", len(data), digest_of(data), plain.size_bytes)
    assert node.tracker.is_alive


def test_map_only_task_maps_no_record_beyond_its_limit(tmp_path):
    for limit, records in ((0, 0), (1, 1), (4, 2), (5, 3), (9, 4)):
        mapped = []
        functions = map_only(
            lambda _, item, mapped=mapped: mapped.append(item) or [(0, item)] * 2, limit=limit
        )
        output = Node(tmp_path).attempt(MapWork(SPLIT, 1), functions)
        assert load_values(output.kept.part.inline) == [*"aabbccaa"][:limit]
        assert (len(mapped), output.rest) == (max(1, records), None)


@pytest.mark.parametrize("make_work", [WholeWork, MapWork])
def test_attempt_checks_its_files_first_if_requested(node, tmp_path, make_work):
    split = write_split(tmp_path / "in.txt", b"a\nb\n")
    split = replace(split, fingerprint=file_fingerprint(b"a\nb\n", (tmp_path / "in.txt").stat()))
    work = make_work(split, partitions=1, checks_files=True, has_idle_slots=True)
    assert node.attempt(work, PAIRS).counts.records_in == 2
    assert node.tracker.has_idle_slots
    assert node.attempt(CountWork((split,)), PAIRS).parts[0].lines == 2
    (tmp_path / "in.txt").unlink()
    assert_fields(node.attempt(work, PAIRS), cause=Cause.MISSING_FILES, retry=True)
    assert_fields(
        node.attempt(make_work(split, partitions=1), PAIRS), cause=Cause.TASK, is_local=True
    )


def test_failure_names_its_record_step_and_stage_label(node):
    written = []
    PROCESS.write_memmaps = lambda: written.append(True)
    for error, disconnected in ((ConnectionError(), (2,)), (ValueError(), ())):
        functions = map_only(
            lambda number, _, error=error: fail(error) if number == 2 else [], step=STEP
        )
        failed = node.attempt(MapWork(SPLIT, 1, first=1), functions, stage_label=5)
        assert_fields(failed, record=2, disconnected=disconnected)
        assert "stage 5, map task 3" in failed.failure.message
        assert "MR_SLOTS" not in failed.failure.message
        assert written.pop()
    failed = node.attempt(
        MapWork(SPLIT, 1), PAIRS._replace(map=lambda *_: [(0, Unpicklable())], step=STEP)
    )
    assert "in step 1" in failed.failure.message
    assert not (node.folder / "output").exists()


def test_errors_outside_user_code_become_outcomes(node):
    def run(error, work=None):
        functions = PAIRS._replace(open_writer=lambda *_: fail(error), step=STEP)
        return node.attempt(work or MapWork(SPLIT, 1), functions, rules=TaskRules(memory_mb_max=99))

    assert not run(ProtocolError("old")).retry
    failed = run(OSError("full"))
    assert (failed.failure.kind, failed.retry, failed.is_local) == ("ClusterError", True, True)
    assert f"writes to {node.folder}." in failed.failure.message
    failed = run(SetUpAborted("no model"))
    assert (failed.failure.kind, failed.retry, failed.is_local) == ("FunctionError", False, False)
    for work, kind in ((None, "MapError"), (ReduceWork.of(0, 1, 1, []), "ReduceError")):
        failure = run(MemoryError(), work).failure
        assert failure.kind == kind
        assert "in step 1" in failure.message
        assert "can use 99 MiB" in failure.message


def test_user_code_runs_in_the_attempts_context(node):
    def map(number, item):
        with task_setup():
            is_timed = node.tracker.window.is_mapping
        return [
            (
                0,
                (
                    gc.get_threshold()[0],
                    is_timed,
                    running_task().number,
                    node.tracker.find_item_number(),
                ),
            )
        ]

    before = gc.get_threshold()
    rest = Rest(3, 3, 0, 0, 0)
    functions = map_only(map, batch_records=7, recut=iter)
    output = node.attempt(
        MapWork(SPLIT, 1, first=2, last=3), functions, search=BatchSearch(0, rest)
    )
    assert load_values(output.kept.part.inline) == [(GC_THRESHOLD[0], False, 3 + 2 * SPLITS_MAX, 2)]
    assert (gc.get_threshold(), output.rest, node.trace) == (before, rest, [])
    assert (node.tracker.origin(), node.tracker.locate()) == (None, ("", "", 0))
    assert_fields(node.tracker.window, batch_records=7, has_frames=True, shows_borders=True)


def test_stage_bounds_define_the_partitions_and_samples_have_origins(node):
    output = node.attempt(MapWork(SPLIT, 4), PAIRS._replace(sorts=True, bounds=lambda: [*"Abz"]))
    assert [*map(bool, output.sizes)] == [False, True, True, False]
    numbers = []
    splits = items_split([("k", 0)] * 2, 10, keyed=True), items_split([("k", 0)], 20, keyed=True)
    node.attempt(
        SampleWork(splits, 2), PAIRS._replace(map=lambda *_: numbers.append(origin().number))
    )
    assert numbers == [10, 20, 11]


def test_restart_discards_the_counters_and_skips_of_the_first_pass(node):
    def map(number, item):
        counter("calls").add()
        return [(1 // number, Unpicklable() if item == "c" else 1)]

    restarts = []
    node.tracker.on_restart = lambda: restarts.append(True)
    tally = node.attempt(MapWork(SPLIT, 1), PAIRS._replace(map=map), skipping=Skipping()).tally
    assert (tally.counters, tally.records_skipped, len(restarts)) == ((("calls", 2),), 2, 1)
    assert node.tracker.failures.count == 2
    assert [*node.files] == ["bad-records"]


def test_builtin_count_skips_undecodable_lines_and_unreadable_files(node, tmp_path):
    functions = LoadedFunctions(maps.words, reducers.sum, reducers.sum.combine)
    split = write_split(tmp_path / "in.txt", b"a\n\xff\na\n")
    assert results_of(node.attempt(WholeWork(split), functions, skipping=Skipping()), None) == [
        ("a", 2)
    ]
    split = write_split(tmp_path / "in.gz", b"\x1f\x8b\x08damaged")
    assert node.attempt(WholeWork(split), functions, skipping=Skipping()).tally.records_skipped == 1


class Stages(StagedFunctions):
    def create_meter(self, task):
        return "meter"

    def for_task(self, task):
        self.task = task
        return PAIRS._replace(step=STEP)


def select_task(node, work, local=None, stage=2, **fields):
    stages = Stages()
    order = make_order(work, attempt=AttemptId("job", "map", 0, 0, stage=stage), **fields)
    select_functions(PAIRS._replace(map=stages), order, local or LocalInput(), node.tracker)
    return getattr(stages, "task", None)


def test_pipeline_is_told_about_its_task(node):
    sides = SideInput(4, BlockRef("a", 0, b"")), SideInput(5, BlockRef("b", 0, b""), True)
    work = MapWork(items_split([], keyed=True), 7, input=3)
    task = select_task(node, work, LocalInput(side_inputs=("x", "y")), side_inputs=sides)
    assert_fields(task, stage=2, input=3, is_keyed=True, partitions=7, meter="meter")
    assert_fields(task, outputs={4: "x"}, samples={5: "y"}, side_ends=("a", "b"), trace_step=None)
    task.locate()
    task.signal_activity()
    assert_fields(node.tracker, was_origin_queried=True, is_alive=True, steps="meter")
    assert not task.has_idle_slots()
    node.tracker.has_idle_slots = True
    assert task.has_idle_slots()
    assert not select_task(node, MapWork(SPLIT, 1)).is_keyed
    assert select_task(node, CheckWork()) is None
    with pytest.raises(ProtocolError, match="no pipelines"):
        select_task(node, work, stage=0)


def test_crash_trace_names_the_running_step_and_its_item(node, tmp_path):
    trace_step = select_task(node, MapWork(SPLIT, 1), careful=True).trace_step
    trace_step(STEP, 1)
    node.tracker.note("batch", 0, "a batch", "")
    trace_step(STEP, 1)
    node.tracker.note("map", 4, "item 4", "'a'")
    for item in (Placed("0", "a"), ["a"], "b"):
        trace_step(STEP, item)
    assert [entry[:4] for entry in node.trace] == [
        ("map", -1, "the last batch of its task, in step 1, for the item 1", ""),
        ("batch", 0, "a batch", ""),
        ("map", 4, "item 4", "'a'"),
        *[("map", 4, "item 4, in step 1", "'a'")] * 2,
        ("map", 4, "item 4, in step 1, for the item 'b'", "'a'"),
    ]
    node = Node(tmp_path)
    trace_step = select_task(node, ReduceWork.of(0, 1, 1, []), careful=True).trace_step
    node.tracker.note("reduce", 9, "key 1", "")
    trace_step(StepLabel(2, "step 2"), "b")
    assert [entry[:4] for entry in node.trace] == [
        ("reduce", 9, f"key 1, in step {n}", "") for n in (1, 2)
    ]


def test_task_view_describes_the_task_and_the_bytes_of_its_lines(node, tmp_path, monkeypatch):
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 8)
    data = b"a\nbb\nccc\nd\neeeee\nf\n"
    lenient = TextFormat(errors="replace")
    file = write_split(tmp_path / "in.txt", b"-\n" + data, 2, 1, format=lenient)
    block = BlockText(BlockRef("", 0, b""), "uploaded", 2, 1, lenient)
    (tmp_path / "block").write_bytes(data)
    work = MapWork(SplitGroup((file, block)), 1, input=2, has_fallback_node=True)
    order = make_order(work, side_inputs=(SideInput(0, BlockRef("job/model", 0, b"")),))
    view = TaskView(order, LocalInput(split=tmp_path / "block", side_inputs=("x",)), node.tracker)
    assert_fields(view, input=2, has_fallback_node=True, shared_files={"model": "x"})
    expected = [(2 + skipped, len(data) - skipped) for skipped in (0, 2, 5, 9, 11, 17, 19)]
    for path in (file.path, "uploaded"):
        assert [view.byte_range(path, line) for line in range(1, 9)] == [*expected, (22, 0)]
    assert view.byte_range("member", 5) == (5, 0)
    view.keep_alive()
    assert node.tracker.is_alive
    assert TaskView(make_order(ReduceWork.of(4, 6, 9, [])), LocalInput(), node.tracker).number == 4


def test_step_counts_are_committed_discarded_and_reported(node):
    steps = node.tracker.steps = Mock(count_level_items=tuple)
    work = MapWork(SPLIT, 1, cache=CacheWork(CachedSplit("0" * 32)))
    output = node.attempt(work, PAIRS._replace(map=lambda *_: ["no pair"]), skipping=Skipping())
    assert [call[0] for call in steps.method_calls] == ["commit_counts", "discard_counts", "finish"]
    assert output.tally.steps is steps.finish.return_value
    assert node.attempt(WholeWork(SPLIT), PAIRS).tally.steps is steps.finish.return_value


def test_small_map_output_stays_in_memory_with_and_without_a_cache(node, tmp_path):
    for cache in (None, CacheWork(CachedSplit("0" * 32))):
        small = bytearray(b"stale")
        arguments = make_order(MapWork(SPLIT, 2, cache=cache)), LocalInput(compresses=True)
        output, path = run_attempt(
            *arguments, tmp_path / "out", node.tracker, PAIRS, "", None, small
        )
        assert (path, sum(output.stored_sizes), output.counts.records_out) == (None, len(small), 4)


def test_task_boundaries_matter_unless_the_job_is_divided_by_time(node):
    for by_time, depends, expected in (
        (False, False, True),
        (True, True, True),
        (True, False, False),
    ):
        functions = PAIRS._replace(combiner_depends_on_boundaries=depends)
        node.attempt(MapWork(SPLIT, 1), functions, rules=TaskRules(divide_by_time=by_time))
        assert node.tracker.window.shows_borders == expected
