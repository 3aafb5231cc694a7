"""The cache entries of map attempts: their names and summaries, and their reuse."""

import random
from itertools import pairwise
from types import SimpleNamespace

import pytest
from execution_runs import items_split, reduce_work, results_of
from worker_fakes import (
    SECRET,
    Clock,
    Node,
    Unpicklable,
    as_list,
    assert_fields,
    fresh_process,  # noqa: F401
    load_values,
    map_only,
    read_skipped,
)

from map_reduce import counter, reducers
from map_reduce.counters import PlainSum
from map_reduce.errors import FunctionError
from map_reduce.execution.batches import Batch
from map_reduce.execution.cache import attempt as cached_attempt
from map_reduce.execution.cache import outputs, state_guard
from map_reduce.execution.cache.output_file import (
    OutputSummary,
    append_summary,
    read_summary,
    restore_entry_secrets,
)
from map_reduce.execution.cache.state_guard import StateGuard
from map_reduce.execution.inputs.resuming_reader import ResumingReader
from map_reduce.execution.inputs.text_batches import TextChunk
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.map.collectors import general
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.cache import (
    CachedRange,
    CachedSplit,
    CacheEntry,
    CacheWork,
    ContentStamp,
    GroupMember,
)
from map_reduce.messages.entry_names import OutputName
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.local_files import LocalEntry, LocalInput
from map_reduce.messages.splits import BlockRef, SplitGroup
from map_reduce.messages.tally import BadRecord, LevelCount, Skipping, Tally
from map_reduce.messages.work import MapWork
from map_reduce.pickling import PROCESS
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.plan.labels import StepLabel

KEY = "0" * 32
SPLIT = items_split([*range(8)])


def make_range(name):
    return CachedRange(*OutputName.parse(name)[:2], CacheEntry(KEY, name, 0))


class Runs:
    """Attempts whose partial outputs end after every second record."""

    def __init__(self, folder):
        self.folder = folder
        self.mapped = []
        self.errors = {}

    def map(self, key, number):
        self.mapped.append(number)
        counter("calls").add()
        if number % 2:
            self.node.tracker.window.end_partial_output()
        if number in self.errors:
            raise self.errors[number]
        return [(number % 3, number)] * 2

    def run(self, entries=(), functions=None, partitions=1, tokens=(), stamps=(), **fields):
        self.node = Node(self.folder)
        split = CachedSplit(KEY, "ab", tuple(map(make_range, entries)), stamps)
        work = MapWork(SPLIT, partitions, cache=CacheWork(split, tokens, "", "c" * 8), **fields)
        local = LocalInput(entries=tuple(dict(entries).values()))
        return self.node.attempt(work, functions or map_only(self.map), local, skipping=Skipping())

    def take_entries(self):
        self.mapped = []
        files = self.node.files.items()
        return {
            name: LocalEntry(None, path.read_bytes()) for name, path in files if name[0].isdigit()
        }


@pytest.fixture
def runs(tmp_path, monkeypatch):
    runs = Runs(tmp_path)
    runs.clock = Clock(monkeypatch)
    return runs


@pytest.mark.parametrize("seed", range(8))
def test_tasks_map_exactly_the_records_without_a_usable_entry(runs, seed):
    generator = random.Random(seed)
    runs.run()
    entries = runs.take_entries()
    assert [*entries] == ["0-2.1", "2-4.1", "4-6.1", "6-8.1", "8-end.1"]
    absent, lost = generator.sample([*entries][:4], 2)
    del entries[absent]
    entries[lost] = generator.choice([None, LocalEntry(None, b"damaged")])
    results = []
    for first, last in pairwise([0, *sorted(generator.sample(range(1, 8), seed % 3)), None]):
        own = {
            name: entry for name, entry in entries.items() if (make_range(name).last or 9) > first
        }
        results.append(runs.run(own, first=first, last=last))
        counts = results[-1].counts
        assert (counts.records_out, runs.node.path) == (2 * counts.records_in, None)
        assert dict(results[-1].tally.counters).get("calls", 0) == counts.records_in
        assert counts.bytes_out == len(results[-1].kept.part.inline)
        assert counts.memory_bytes_max > 0
        assert_fields(runs.node.tracker, records=counts.records_in, bytes_in=counts.bytes_in)
    assert load_values(b"".join(one.kept.part.inline for one in results)) == sorted([*range(8)] * 2)
    assert runs.mapped == sorted(int(name[0]) + n for name in (absent, lost) for n in (0, 1))
    for name, total in {
        "records_reused": 4,
        "entries_unusable": 1,
        "bytes_in": len(SPLIT.data),
    }.items():
        assert sum(getattr(one.counts, name) for one in results) == total


@pytest.mark.parametrize("held_bytes_max", [150, 1 << 20])
def test_cached_segments_join_new_ones_in_other_partitions(runs, monkeypatch, held_bytes_max):
    monkeypatch.setattr(outputs, "HELD_BYTES_MAX", held_bytes_max)
    functions = LoadedFunctions(runs.map, as_list, None)
    runs.run((), functions, 2, last=4)
    output = runs.run(runs.take_entries(), functions, 3)
    assert_fields(output.counts, records_out=16, bytes_out=runs.node.path.stat().st_size)
    mapped = [(runs.node.path.rename(runs.folder / "segments"), output.sizes)]
    results = []
    for partition in range(3):
        work, local = reduce_work(mapped, partition, partition + 1)
        results += results_of(Node(runs.folder).attempt(work, functions, local), None)
    assert sorted(results) == [(key, sorted([*range(key, 8, 3)] * 2)) for key in range(3)]


def test_group_maps_its_unusable_members_from_their_own_bytes(runs, tmp_path):
    splits = [items_split(items) for items in ([0], [2, 4, 6], [8], [10, 12])]
    blocks = [split.in_block(BlockRef("", 1, b"", len(split.data))) for split in splits]
    (tmp_path / "block").write_bytes(b"".join(split.data for split in splits))
    members = tuple(GroupMember(KEY, f"a{number}", ()) for number in range(5))
    cache = CacheWork(CachedSplit(KEY, ranges=(make_range("0-end.1"),) * 5, members=members))
    work = MapWork(SplitGroup((items_split([20]), *blocks)), 1, cache=cache)
    node = Node(tmp_path)
    node.tracker.was_origin_queried = True
    node.attempt(
        work, map_only(runs.map), LocalInput(split=tmp_path / "block", entries=(None,) * 5)
    )
    assert runs.mapped == [20, *range(0, 14, 2)]
    assert [*node.files] == [f"{number}-0-end.1.at-a{number}" for number in range(5)]


@pytest.mark.parametrize("token", ["old", "new"])
def test_entries_keep_their_bad_records_but_not_transient_failures(runs, token):
    runs.errors = {0: ValueError(), 2: KeyError(), 3: FileNotFoundError(), 4: KeyError()}
    runs.run()
    assert [bad.record for bad in read_skipped(runs.node.files["bad-records"])] == [0, 2, 3, 4]
    first = runs.run(last=4, tokens=(("Point", "old"),))
    entries = runs.take_entries()
    assert [*entries] == ["0-2.1.s.at-ab", "2-3.1.s.at-ab"]
    second = runs.run(entries, last=4, tokens=(("Point", token),))
    assert (runs.mapped, second.counts.records_reused) == ([3], 3)
    assert second.tally.without_frames() == first.tally.without_frames()
    assert (second.tally.skipped[0].frames, second.tally.uncertain) == ("", 1)
    assert [bad.record for bad in read_skipped(runs.node.files["bad-records"])] == [0, 2, 3]
    assert PROCESS.aliases.get("old", "old") == token
    assert not runs.take_entries()


def make_entry(folder, tally):
    path = folder / "entry"
    path.write_bytes(b"")
    append_summary(path, OutputSummary(0, 1, 4, 0, tally, ()))
    return LocalEntry(None, path.read_bytes())


def test_tallies_of_entries_are_added(runs, tmp_path):
    def make_tally(n, warnings):
        return Tally(
            (("c", n),),
            skipped=(BadRecord("", "", ""),) * min(100, 40 * n),
            warnings=tuple((text, text) for text in warnings),
            errors=(("E", n),),
            unread_bytes=3 * n,
            further_items=4 * n,
            levels=(LevelCount("map", 1, 5 * n, n),),
        )

    entries = {
        "0-4.1": make_entry(tmp_path, make_tally(1, "a")),
        "4-end.1": make_entry(tmp_path, make_tally(2, "b")),
    }
    assert runs.run(entries).tally == make_tally(3, "ab")


def test_entry_names_its_combiner_and_sums_are_remapped_on_request(runs, tmp_path):
    runs.run((), LoadedFunctions(runs.map, reducers.sum, reducers.sum.combine), 2, last=1)
    assert [*runs.take_entries()] == ["0-1.2.cccccccc"]
    for name, again, mapped in (
        ("0-1.1.sums", False, []),
        ("0-1.1", True, []),
        ("0-1.1.sums", True, [0]),
    ):
        runs.run({name: make_entry(tmp_path, Tally())}, last=1, again=again)
        assert runs.mapped == mapped


def test_released_records_end_the_attempt_unless_an_entry_should_cover_them(runs):
    def map(key, number):
        if number in (0, 4):
            runs.node.tracker.window.release(runs.clock.monotonic(), is_full=True)
        return [(0, number)]

    output = runs.run({"0-3.1": None, "7-end.1": None}, map_only(map))
    assert [*runs.take_entries()] == ["0-3.1", "3-5.1"]
    assert_fields(output.rest, first=5, kept_bytes=output.counts.bytes_in)


def test_partial_outputs_end_when_their_time_is_over(runs):
    def map(key, number):
        runs.clock.elapsed_s += cached_attempt.PARTIAL_OUTPUT_S / 2
        runs.node.tracker.window.end_partial_output_if_due(runs.clock.monotonic())
        return []

    for soon, names in ((False, ["0-2.1", "2-3.1"]), (True, ["0-1.1", "1-2.1", "2-3.1"])):
        runs.run((), map_only(map), last=3, stores_soon=soon)
        assert [*runs.take_entries()] == names


def test_output_of_a_changed_file_is_not_cached(runs, tmp_path):
    runs.run(last=1, stamps=(ContentStamp(str(tmp_path / "gone"), 0, 1, b"d"),))
    assert ([*tmp_path.iterdir()], runs.mapped) == ([], [0])


def test_cached_attempt_reports_unpicklable_items_and_returns_large_files(tmp_path):
    node = Node(tmp_path)
    work = MapWork(SPLIT, 2, last=1, cache=CacheWork(CachedSplit(KEY)))
    failed = node.attempt(work, map_only(lambda *_: [(0, 1), (0, Unpicklable())]))
    assert "for the cache, the item <unpicklable>" in failed.failure.message
    output = node.attempt(work, map_only(lambda *_: [(0, bytes(300_000))]))
    assert (output.sizes, output.kept.part.ref.digest) == (
        (0, 0),
        digest_of(node.path.read_bytes()),
    )


def test_entry_is_unusable_if_its_sizes_or_secrets_do_not_match(tmp_path, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", SECRET)
    entry = LocalEntry(tmp_path / "entry")
    assert restore_entry_secrets(entry) is read_summary(entry) is None
    for size, bad_bytes, skipped, is_usable in (
        (20, 0, 0, True),
        (15, 5, 1, True),
        (19, 0, 0, False),
        (21, 0, 0, False),
        (20, 0, 1, False),
    ):
        summary = OutputSummary(size, 1, 2, 3, Tally((), skipped), (), bad_bytes)
        entry.path.write_text(SECRET)
        append_summary(entry.path, summary)
        assert SECRET.encode() not in entry.path.read_bytes()
        assert read_summary(restore_entry_secrets(entry)) == (summary if is_usable else None)
    monkeypatch.delenv("SERVICE_API_KEY")
    assert restore_entry_secrets(entry) is None


def test_reader_resumes_only_at_later_records_in_the_same_mode():
    opened = []

    def open_batches():
        opened.append(True)
        return (Batch([], [], [f"{n}", f"{n + 1}"], 10 * n + 20) for n in range(0, 12, 2))

    reader = ResumingReader()
    assert not reader.has_read_batches
    for first, last, mode, opens in [
        (0, 3, 0, 1),
        (2, 5, 0, 1),
        (5, 6, 0, 1),
        (5, 9, 0, 2),
        (7, 8, 0, 3),
        (8, 9, 1, 4),
        (9, 12, 1, 4),
    ]:
        records = []
        batches = reader.read(first, mode, open_batches)
        while len(records) < last:
            batch = next(batches)
            records += batch.values
            assert batch.bytes_in == 10 * len(records)
        assert records[first:last] == [*map(str, range(first, last))]
        assert (len(opened), reader.has_read_batches) == (opens, True)


def test_text_is_resumed_only_at_chunk_boundaries():
    def read(reader, first, last):
        chunks = iter([*(TextChunk(b"", 5 * n + 10, "", n, 2) for n in range(0, 8, 2)), None])
        found = reader.read_text(first, RecordWindow(first, last), chunks)
        return [chunk and (chunk.first_line, chunk.bytes_in) for chunk in found]

    reader = ResumingReader()
    assert read(reader, 2, 6) == [(2, 10), (4, 20)]
    assert read(reader, 6, None) == [(6, 10), None]
    assert read(ResumingReader(), 1, 4) == [None]
    assert read(ResumingReader(), 0, 3) == [(0, 10), None]


def test_guard_rejects_only_changes_between_attempts_of_unversioned_functions():
    state = {}
    loops = [LoopFunction(state.get, StepLabel(0, "")) for _ in range(2)]
    loops[1].has_version = True
    *guards, versioned = [StateGuard(JobFunctions(one, None, None)) for one in (state.get, *loops)]
    for guard in guards:
        guard.check()
    for number, guard in enumerate(guards):
        state["in attempt"] = number
        guard.check()
        guard.end_wait()
        guard.check()
        guard.end_wait()
        state["in script"] = number
        guard.end_wait()
        with pytest.raises(FunctionError, match="since this run began"):
            guard.check()
    versioned.check()


def test_cached_single_values_and_sums_are_repartitioned_and_counted(runs):
    def reduce_output(output, functions):
        work, local = reduce_work(
            [(runs.node.path.replace(runs.folder / "segments"), output.sizes)], 0, 2
        )
        return dict(results_of(Node(runs.folder).attempt(work, functions, local), None))

    listing = LoadedFunctions(lambda _, number: [(number, 5)], as_list, None)
    counting = LoadedFunctions(CountingMap(listing.map), reducers.sum, reducers.sum.combine)
    summing = listing._replace(reduce=PlainSum(lambda _, values: sum(values)))
    for first, second, result in (
        (listing, listing, [5]),
        (listing, counting, 1),
        (counting, counting, 1),
        (summing, summing, 5),
    ):
        runs.run((), first)
        entries = runs.take_entries()
        assert reduce_output(runs.run(entries, second, 2), second) == dict.fromkeys(
            range(8), result
        )
    assert [*entries] == ["0-end.1.sums" if general.compiled else "0-end.1"]


def test_guard_ignores_steps_with_a_version(monkeypatch):
    monkeypatch.setattr(state_guard, "CallItems", SimpleNamespace)
    monkeypatch.setattr(state_guard, "PipelineProgram", SimpleNamespace)
    monkeypatch.setattr(state_guard, "list_parts", list)
    steps = [SimpleNamespace(policy=SimpleNamespace(version=version)) for version in ("1", None)]
    guard = StateGuard(JobFunctions(SimpleNamespace(plan=steps), None, None))
    steps[0].prompt = "new"
    guard.check()
    guard.end_wait()
    steps[1].prompt = "new"
    with pytest.raises(FunctionError, match="since this run began"):
        guard.check()
