"""The calls, counts and traces of a map function while bad records are skipped."""

import random

import pytest
from execution_runs import items_split, results_of
from worker_fakes import (
    Node,
    Unpicklable,
    as_list,
    assert_fields,
    fail,
    fresh_process,  # noqa: F401
    load_values,
    map_only,
    read_skipped,
    write_split,
)

from map_reduce import counter, origin, reducers
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST
from map_reduce.execution.operations.record_steps import (
    DivisibleMap,
    ItemSkipper,
    MapSections,
    StepCount,
)
from map_reduce.execution.skipping import batch_runner, buffer_limit
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.cache import CachedSplit, CacheWork
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.messages.tally import BadRecord, Skipping, Suspect
from map_reduce.messages.work import BatchSearch, Cause, MapWork, Probed, WholeWork
from map_reduce.pickling import PROCESS
from map_reduce.plan.labels import StepLabel

HEAD, BATCH = StepLabel(1, "head"), StepLabel(2, "batch", True)
CACHE = CacheWork(CachedSplit("0" * 32))


def make_error(letter):
    """Return the error of a bad item, of a transient failure, or of a broken worker."""
    if letter in "gG":
        return RuntimeError("CUDA error: device-side assert")
    return {"x": ValueError, "t": OSError, "f": FileNotFoundError, "i": ImportError}[
        letter.lower()
    ]()


class Letters(DivisibleMap):
    """Splits records into items, and passes these through batches if ``size`` is given.

    A lower-case letter fails in the first step, and an upper-case letter in its batch.
    """

    def __init__(self, folder, size=0, **sections):
        self.node = Node(folder)
        self.size = size
        self.sections = sections
        self.count = StepCount(HEAD)
        self.skips_items = sections.pop("skips_items", False)
        self.records = []
        self.batches = []

    def split(self, records):
        for record in records:
            self.records.append(record)
            counter(f"record {origin().number}").add()
            for item in record:
                if item.islower():
                    failed = StepFailure(HEAD, item, make_error(item))
                    if not (self.skips_items and self.skipper.skip(failed, 1)):
                        raise failed
                else:
                    self.count.items_out += 1
                    yield item

    def run_batch(self, batch):
        self.batches.append("".join(batch))
        for item in batch:
            if item.isupper():
                raise make_error(item)
        return batch

    def start_steps(self, has_batches):
        size = self.size if self.size and has_batches else 1
        chain = fusion.prepend_fixed_batch_step(self.run_batch, size, BATCH, fusion.AS_PAIRS)
        counts = self.count, *chain.counts
        self.skipper = ItemSkipper(counts, [HEAD.number] * self.skips_items)
        steps = MapSections(
            self.split,
            False,
            tuple,
            rest=lambda items: ((0, item) for item in items),
            counts=counts,
            packs=True,
            skipper=self.skipper,
        )._replace(**self.sections)
        if self.size and has_batches:
            return steps._replace(batchers=(chain.batcher,))
        return steps._replace(head=lambda records: chain.many(self.split(records)))

    def run(self, records, skipping=None, cache=None, limit=None, **fields):
        work = MapWork(items_split([*records]), 1, cache=cache)
        functions = map_only(self, has_batches=bool(self.size), limit=limit)
        return self.node.attempt(work, functions, skipping=skipping or Skipping(), **fields)


def text_of(output):
    return "".join(load_values(output.kept.part.inline))


@pytest.mark.parametrize("seed", range(12))
def test_bad_items_are_omitted_and_reported_in_order(tmp_path, monkeypatch, seed):
    generator = random.Random(seed)
    if seed >= 6:
        monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 4)
        monkeypatch.setattr(batch_runner, "WAITING_REPORTS_MAX", seed % 2)
    lengths = 0, 1, 1, 1, 2, 3 * ITEMS_AT_FIRST + 9
    records = [
        str(number % 10) * generator.choice(lengths) + generator.choice([*"xX", *[""] * 5])
        for number in range(16)
    ]
    letters = Letters(tmp_path, (0, 2, 5)[seed % 3], skips_items=True, end=lambda: [(0, "!")])
    output = letters.run(records, Skipping(lists_positions=True))
    assert text_of(output) == "".join(record.rstrip("xX") for record in records) + "!"
    assert dict(output.tally.counters) == {f"record {number}": 1 for number in range(16)}
    bad = [number for number, record in enumerate(records) if "x" in record.lower()]
    assert [*output.tally.left_out] == bad or batch_runner.WAITING_REPORTS_MAX < 2
    assert sorted(output.tally.left_out) == bad


def test_failed_batch_is_searched_and_its_items_are_counted_once(tmp_path):
    letters = Letters(tmp_path, 3)
    assert text_of(letters.run("12x34X56789")) == "123456789"
    assert letters.batches == ["123", "4X5", "4", "X", "5", "678", "9"]
    assert (letters.count.items_out, letters.node.tracker.is_alive) == (10, True)


def test_only_the_items_of_a_failed_batch_run_again(tmp_path):
    letters = Letters(tmp_path, 2)
    assert text_of(letters.run(["123", "X", "456", "7"])) == "1234567"
    assert letters.batches == ["12", "3X", "3", "X", "45", "67"]


def test_job_wide_error_in_a_batch_is_not_searched(tmp_path):
    letters = Letters(tmp_path, 2)
    assert (letters.run("1I2").is_local, letters.batches) == (True, ["1I"])


def test_records_are_mapped_singly_from_the_batch_that_crashed(tmp_path):
    letters = Letters(tmp_path, 2)
    assert text_of(letters.run("123456", careful=True, search=BatchSearch(4))) == "123456"
    assert letters.batches == ["12", "34", "5", "6"]
    trace = letters.node.trace
    assert ("batch", 2, "a batch", "") in trace
    for number in range(6):
        index = trace.index(("map", number, f"item {number}", f"'{number + 1}'"))
        assert trace[index + 1] == ("", -1, "", "")
    letters = Letters(tmp_path, 2)
    letters.run(["1", ["2"]], Skipping(broken_workers=1), careful=True)
    assert letters.batches == ["1", "2"]
    assert [record for phase, *_, record in letters.node.trace if phase] == ["'1'", "", "['2']"]


def test_defaults_replace_bad_known_and_retried_records(tmp_path):
    letters = Letters(tmp_path, defaults=lambda records: [f"<{record}>" for record in records])
    known = Suspect("map", 1, BadRecord("", "", "crashed"))
    assert (
        text_of(letters.run(["1", "2", "3x", "4t", "5"], Skipping(known=(known,))))
        == "1<2><3x><4t>5"
    )
    assert (letters.records, letters.count.items_out) == (["1", "3x", "4t", "4t", "5"], 4)
    assert letters.node.tracker.is_alive


def test_limit_stops_mapping_after_enough_good_records(tmp_path):
    letters = Letters(tmp_path)
    assert (text_of(letters.run("1x23456789", limit=3)), letters.records) == ("123", [*"1x23"])


def test_each_bad_item_is_reported_with_its_record(tmp_path):
    letters = Letters(tmp_path, skips_items=True)
    output = letters.run(["1", "2", "3", "xx", "4xx5", "6t7", "8"])
    assert text_of(output) == "".join(letters.batches).replace("66", "6") == "12345678"
    assert_fields(output.tally, records_skipped=5, further_items=5)
    skipped = read_skipped(letters.node.files["bad-records"])
    assert [bad.number for bad in skipped] == [3, 3, 4, 4, 5]
    assert letters.count.items_out == 8


@pytest.mark.parametrize(
    ("size", "record", "is_cached"),
    [(0, "2x", True), (0, "2f", False), (3, "X", True), (3, "F", False)],
)
def test_output_is_not_cached_if_a_transient_failure_is_mixed_into_it(
    tmp_path, size, record, is_cached
):
    letters = Letters(tmp_path, size, skips_items=True)
    assert letters.run(["1", record, "3"], cache=CACHE).tally.records_skipped == 1
    assert any(name.startswith("0-") for name in letters.node.files) == is_cached


@pytest.mark.parametrize("size", [0, 3])
@pytest.mark.usefixtures("gpu_library")
def test_broken_worker_releases_the_records_from_its_second_failure(tmp_path, size):
    HEALTH.is_tracked = True
    output = Letters(tmp_path, size).run("1g2g34")
    assert (text_of(output), output.rest.first, output.counts.records_in) == ("12", 3, 3)
    assert output.tally.records_skipped == 1
    letters = Letters(tmp_path, size)
    assert (letters.run("g1").cause, letters.records) == (Cause.BROKEN_WORKER, ["g"])


def test_counted_steps_include_their_final_pairs(tmp_path):
    function = CountingMap(Letters(tmp_path, 2, end=lambda: [(0, "!")]))
    functions = LoadedFunctions(function, reducers.sum, reducers.sum.combine)
    work = WholeWork(items_split([*"1X23"]))
    output = Node(tmp_path).attempt(work, functions, skipping=Skipping(), careful=True)
    assert results_of(output, None) == [(0, 4)]


def test_bad_row_is_reported_with_the_columns_that_map_does_not_need(tmp_path):
    text_format = TextFormat(rows=Rows("csv", ",", ("n", "note")))
    split = write_split(tmp_path / "in.csv", b"1,a\nx,b\n3,c\n", format=text_format)
    functions = map_only(lambda _, row: [(0, int(row["n"]))], unread=("note",))
    node = Node(tmp_path)
    output = node.attempt(MapWork(split, 1), functions, skipping=Skipping())
    assert load_values(output.kept.part.inline) == [1, 3]
    assert [bad.record for bad in read_skipped(node.files["bad-records"])] == [
        {"n": "x", "note": "b"}
    ]
    assert "'note': 'b'" in node.attempt(MapWork(split, 1), functions, careful=True).failure.message


def test_reused_list_is_copied_for_each_pair(tmp_path):
    def map(key, record):
        pair = [0, None]
        for pair[1] in record:
            yield pair

    work = MapWork(items_split(["123"]), 1)
    assert text_of(Node(tmp_path).attempt(work, map_only(map), skipping=Skipping())) == "123"


@pytest.mark.usefixtures("gpu_library")
def test_probe_stops_at_first_record_that_does_not_fail_again(tmp_path):
    for third in "1x":
        letters = Letters(tmp_path)
        probed = letters.run(f"tt0f{third}t", Skipping(probe=(1, 3, 4, 5)))
        assert probed == Probed((hash(("map", 1)), hash(("map", 3))), True)
        assert letters.records == ["t", "f", third]
        assert (letters.node.tracker.origin(), letters.node.tracker.locate()) == (None, ("", "", 0))
    assert "ImportError" in letters.run("i", Skipping(probe=(0,))).failure.message
    HEALTH.is_tracked = True
    assert len(letters.run("gg", Skipping(probe=(0, 1))).doubtful) == 1
    split = write_split(tmp_path / "in.txt", b"a\n\xff\n")
    functions = map_only(lambda *_: fail(type("BadGzipFile", (OSError,), {})()))
    probed = letters.node.attempt(MapWork(split, 1), functions, skipping=Skipping(probe=(0, 1)))
    assert probed == Probed((hash(("map", f"line 1 of {split.path}")),), False)


def test_record_with_any_kind_of_unusable_pair_is_skipped(tmp_path):
    pairs = ["ab", (1, 2, 3), ([], 1), (object(), 1), (0, Unpicklable())]
    work = WholeWork(items_split([0, 1, 2]))
    for bad in [*([pair] for pair in pairs), pairs[::-1]]:
        functions = LoadedFunctions(
            lambda n, _, bad=bad: [(n + 5, n), *bad] if n == 1 else [(n, n)], as_list, None, True
        )
        output = Node(tmp_path).attempt(work, functions, skipping=Skipping())
        assert results_of(output, None) == [(0, [0]), (2, [2])]
    functions = functions._replace(map=lambda n, _: [(n, Unpicklable() if n else 0)])
    output = Node(tmp_path).attempt(work, functions, skipping=Skipping(), careful=True)
    assert results_of(output, None) == [(0, [0])]


def test_task_is_not_restarted_if_more_caution_cannot_help(tmp_path):
    for error, left in ((MemoryError(), -1), (ImportError(), -1), (KeyError(), 0)):
        node = Node(tmp_path)
        node.tracker.on_restart = lambda: pytest.fail("restarted")
        functions = map_only(lambda *_, error=error: fail(error))
        failed = node.attempt(MapWork(items_split([0]), 1), functions, skipping=Skipping(left))
        assert type(error).__name__ in failed.failure.message


@pytest.mark.parametrize("size", [0, 2])
@pytest.mark.parametrize("careful", [False, True])
def test_large_record_with_bad_items_is_mapped_once(tmp_path, monkeypatch, size, careful):
    monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 4)
    letters = Letters(tmp_path, size, skips_items=True)
    output = letters.run(["x" * 250 + "1" * 300 + "xX2"], careful=careful)
    assert (text_of(output), output.tally.records_skipped) == ("1" * 300 + "2", 252)
    assert len(letters.records) == 1


def test_large_record_that_fails_late_is_skipped_after_one_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 4)
    letters = Letters(tmp_path, 2)
    assert text_of(letters.run([*"12", "3" * 300 + "x", *"45"])) == "1245"
    assert (letters.records.count("1"), letters.batches[-1]) == (2, "45")


def test_transient_failures_stay_unconfirmed_if_the_worker_can_be_their_cause(tmp_path):
    assert Letters(tmp_path).run("ttttt1").doubtful == (hash(("map", 4)),)
    assert text_of(Letters(tmp_path).run("1t")) == "1"
    PROCESS.holds_values = True
    assert Letters(tmp_path).run("1t").doubtful == (hash(("map", 1)),)
    errors = [OSError()] * 3
    functions = map_only(lambda _, item: fail(errors.pop()) if errors else [(0, item)])
    output = Node(tmp_path).attempt(
        MapWork(items_split([*"12"]), 1), functions, skipping=Skipping()
    )
    assert text_of(output) == "2"


def test_bad_records_in_an_unfilled_batch_reach_the_limit_early(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_runner, "WAITING_REPORTS_MAX", 2)
    letters = Letters(tmp_path, 2)
    assert letters.run("1" + "x" * 9, Skipping(3)).failure.kind == "BadRecordsError"
    assert letters.records == [*"1xxxxxx"]


def test_output_without_an_unavailable_file_is_not_cached(tmp_path):
    split = write_split(tmp_path / "gone", b"1")
    (tmp_path / "gone").unlink()
    node = Node(tmp_path)
    skipping = Skipping(confirmed=(hash(("file", split.path)),))
    node.attempt(MapWork(split, 1, cache=CACHE), map_only(max), skipping=skipping)
    assert [*node.files] == ["bad-records"]


@pytest.mark.parametrize("position", range(6))
def test_default_of_known_bad_record_survives_failure_of_next_record(tmp_path, position):
    letters = Letters(tmp_path, defaults=lambda records: [f"<{record}>" for record in records])
    known = Suspect("map", position, BadRecord("", "", "crashed"))
    output = letters.run(["1"] * position + ["2", "x", "3"], Skipping(known=(known,)))
    assert text_of(output) == "1" * position + "<2><x>3"
