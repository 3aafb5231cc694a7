"""``Source``: the records of a user's own reader, with errors, skipping and the cache."""

import io
import itertools
import os
import random
import socket
import threading
import xml.etree.ElementTree as ET
from functools import partial

import pytest
from expected_warnings import may_skip_records, may_start_over, warns_of_skipped
from waiting import hang, take_time

from map_reduce import Options, Source, origin, reducers
from map_reduce.errors import (
    BadRecordsError,
    FunctionError,
    InputTypeError,
    InputUnreadableError,
    MapError,
    MapReduceWarning,
    TaskTimeoutError,
)
from map_reduce.testing import sequential

never_warns = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

SKIP = Options(on_bad_record="skip:5")
CACHE = Options(cache=True)


def count_up(count):
    for number in range(count):
        yield {"number": number}


def shuffle(count):
    """Yield the rows in another order each time, as a database can."""
    rows = [*count_up(count)]
    random.SystemRandom().shuffle(rows)
    yield from rows


def damaged(name):
    yield from (f"{name}0", f"{name}1")
    if name == "b":
        raise ValueError("truncated")


def get_number(row):
    return row["number"]


@pytest.mark.parametrize("length", [0, 1, 8, 9, 64, 65, 5000])
@pytest.mark.parametrize("options", [None, SKIP], ids=["plain", "skipping"])
@never_warns
@pytest.mark.sampled
def test_records_keep_the_order_of_the_parts(read, length, options):
    numbers = read(Source([3, length, 2], count_up), options=options).map(get_number)
    assert numbers.collect() == [0, 1, 2, *range(length), 0, 1]


def test_source_without_parts_is_empty(read):
    assert read(Source([], count_up)).collect() == []


def test_list_of_sources_is_concatenated(read):
    assert read([Source([2], range), Source(["ab"], list)]).collect() == [0, 1, "a", "b"]


def test_parts_are_listed_for_each_run_and_an_iterator_only_once(read):
    parts = [1]
    growing = read(Source(parts, range))
    fixed = read(Source(iter(parts), range))
    parts.append(2)
    assert (growing.count(), fixed.count(), fixed.count()) == (3, 1, 1)


@pytest.mark.workers
def test_large_part_is_read_in_a_worker(read):
    source = Source([[*range(100_000)]], lambda numbers: [(sum(numbers), os.getpid())])
    [(total, pid)] = read(source).collect()
    assert (total, pid != os.getpid()) == (sum(range(100_000)), True)
    assert read(source).map(lambda pair: pair[0]).take(1) == [total]


def test_reader_and_steps_alternate_as_in_a_loop(read):
    events = []

    def reader(count):
        for number in range(count):
            events.append(("read", number))
            yield number

    read(Source([100], reader)).map(lambda number: events.append(("map", number))).count()
    assert events == [(kind, number) for number in range(100) for kind in ("read", "map")]


def test_take_stops_and_closes_the_reader(read):
    events = []

    def endless(name):
        try:
            for number in itertools.count():
                events.append(number)
                yield number
        finally:
            events.append(f"closed {name}")

    assert read(Source(["a", "b"], endless)).take(3) == [0, 1, 2]
    assert events == [0, 1, 2, "closed a"]


def make_rotating_source():
    """Return a source that starts at another record each time, like a database's shared scan."""
    reads = itertools.count()

    def rotate(count):
        start = next(reads)
        return ({"id": (number - start) % count} for number in range(count))

    return Source([40], rotate)


def keep_fifths(rows):
    return [row for row in rows if row["id"] % 5 == 0]


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.flat_map(lambda row: keep_fifths([row]), retry=2),
        pytest.param(
            lambda rows: rows.map_batches(keep_fifths, 6, retry=2), marks=pytest.mark.long
        ),
    ],
    ids=["items", "batches"],
)
def test_take_after_calls_gets_each_record_once_if_the_order_changes(read, step):
    rows = step(read(make_rotating_source())).take(10)
    assert sorted(row["id"] for row in rows) == [*range(0, 40, 5)]


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 6])
def test_take_after_calls_gets_each_record_once_if_its_contents_change(read, size):
    rows = read(range(40)).map(lambda number: {"id": number, "token": os.urandom(8)})
    taken = rows.map_batches(keep_fifths, size, retry=2).take(10)
    assert [row["id"] for row in taken] == [*range(0, 40, 5)]


def reuse_row(count):
    row = {}
    for number in range(count):
        row["number"] = number
        yield row


def clear_elements(count):
    text = "".join(f"<page>{number}</page>" for number in range(count))
    for _, element in ET.iterparse(io.StringIO(f"<pages>{text}</pages>")):
        if element.tag == "page":
            yield element
            element.clear()


@pytest.mark.parametrize("options", [None, SKIP], ids=["plain", "skipping"])
@never_warns
def test_steps_that_hold_records_get_them_as_they_were_yielded(read, options):
    assert read(Source([300], reuse_row), options=options).collect() == [*count_up(300)]
    pages = read(Source([300], clear_elements), options=options)
    numbers = pages.map_batches(lambda batch: [int(page.text) for page in batch], size=50)
    assert numbers.collect() == [*range(300)]


class Station:
    """A record that compares by identity."""

    def __init__(self):
        self.opened = range(2001, 2026)


@never_warns
@pytest.mark.parametrize("options", [None, SKIP], ids=["plain", "skipping"])
def test_step_that_does_not_hold_a_record_gets_the_original(read, options):
    station = Station()
    source = Source([20], lambda count: ((station, number) for number in range(count)))
    assert read(source, options=options).filter(lambda pair: pair[0] is station).count() == 20


@never_warns
def test_batch_of_frames_after_flat_map_gets_copies_of_a_reused_record(read):
    rows = read(Source([30], reuse_row)).flat_map(lambda row: [row])
    assert rows.map_batches(lambda table: table, format="arrow").collect() == [*count_up(30)]


class Handle:
    """A record that cannot be copied."""

    def __init__(self, number=0):
        self.number = number
        self.lock = threading.Lock()


def reuse_handle(count):
    handle = Handle()
    for handle.number in range(count):
        yield handle


@never_warns
def test_uncopyable_record_is_passed_on_directly(read):
    numbers = read(Source([100], reuse_handle)).map(lambda handle: handle.number)
    assert numbers.collect() == [*range(100)]


def test_holding_a_reused_uncopyable_record_fails(read):
    with pytest.raises(FunctionError, match="type Handle after yielding it"):
        read(Source([100], reuse_handle)).map_batches(lambda batch: [len(batch)]).collect()


def change_header_late(changed_at):
    header = {"section": 0}
    for number in range(200):
        header["section"] = int(number >= changed_at)
        yield {"number": number, "header": header}


@pytest.mark.parametrize("changed_at", [100, 199])
@pytest.mark.parametrize("options", [None, SKIP, CACHE], ids=["plain", "skipping", "cached"])
def test_holding_records_that_change_late_fails(read, changed_at, options):
    source = Source([changed_at], change_header_late, version=abs)
    headers = read(source, options=options).map(lambda record: [record["header"]])
    with pytest.raises(FunctionError, match="type dict after yielding it"):
        headers.collect()


@never_warns
def test_converting_records_that_change_late_is_allowed(read):
    records = read(Source([100], change_header_late))
    sections = records.map(lambda record: [record["header"]["section"]])
    assert sections.collect() == [[0]] * 100 + [[1]] * 100


def test_origin_names_the_part_and_the_record(read):
    url = "https://ada:secret@host/x"  # pragma: allowlist secret
    parts = ["a", (1, 2), Handle, "a", url, object()]
    origins = read(Source(parts, lambda part: [0, 0])).map(lambda _: origin()).collect()
    assert [number for _, number in origins] == [0, 1] * len(parts)
    names = [name for name, _ in origins[::2]]
    assert names[:4] == ["a #0", "part (1, 2)", f"part {Handle!r}", "a #3"]
    assert ("secret" in names[4], names[5]) == (False, "part #5")


def test_origins_survive_a_stage_with_calls(read):
    origins = read(Source(["a"], damaged)).map(lambda _: origin(), retry=1).collect()
    assert origins == [("a", 0), ("a", 1)]


def test_error_in_a_step_names_the_record(read):
    with pytest.raises(MapError, match=r"at record 3 of part 5 \(counted from 0\): {'number': 3}"):
        read(Source([5], count_up)).map(lambda row: 1 / (row["number"] - 3)).collect()


def test_error_in_read_names_the_part_and_keeps_its_cause(read):
    with pytest.raises(InputUnreadableError, match="in read, at record 2 of b") as caught:
        read(Source(["a", "b"], damaged)).collect()
    assert repr(caught.value.__cause__) == "ValueError('truncated')"


def test_loop_gets_the_records_before_an_error_in_read(read):
    received = []
    with pytest.raises(InputUnreadableError):
        received.extend(read(Source(["a", "b", "c"], damaged)))
    assert received == ["a0", "a1", "b0", "b1"]


def test_skipping_drops_only_the_rest_of_a_damaged_part(read):
    with warns_of_skipped("1 bad record"):
        records = read(Source(["a", "b", "c"], damaged), options=SKIP).collect()
    assert records == ["a0", "a1", "b0", "b1", "c0", "c1"]


def test_missing_package_in_read_is_not_a_bad_record(read):
    with pytest.raises(InputUnreadableError, match="no_such_parser"):
        read(Source(["no_such_parser"], __import__), options=SKIP).collect()


@may_skip_records
def test_bad_record_costs_only_itself_and_counts_once(read):
    def parse(row):
        return row["number"] + 0 // (row["number"] != 500)

    def run(rule):
        return read(Source([1000], count_up), options=Options(on_bad_record=rule)).map(parse)

    handle = run("skip:0.1%").start()
    assert handle.result() == [number for number in range(1000) if number != 500]
    [bad] = handle.bad_records()
    assert (bad.record, bad.file, bad.number) == ({"number": 500}, "part 1000", 500)
    with pytest.raises(BadRecordsError):
        run("skip:0.05%").collect()


@may_skip_records
@pytest.mark.parametrize("size", [7, 100])
def test_failed_batch_is_searched_without_a_second_read(read, calls, size):
    def take_numbers(batch):
        return [number + 0 // (number != 77) for number in (row.pop("number") for row in batch)]

    rows = read(Source([300], calls.wrap("read", shuffle)), options=SKIP)
    numbers = rows.map_batches(take_numbers, size=size).collect()
    assert (sorted(numbers), calls.count("read")) == ([*range(77), *range(78, 300)], 1)


@may_skip_records
def test_failed_batch_of_uncopyable_records_is_read_again(read):
    def get_numbers(batch):
        return [handle.number + 0 // (handle.number % 40 != 39) for handle in batch]

    handles = read(Source([100], lambda count: map(Handle, range(count))), options=SKIP)
    numbers = handles.map_batches(get_numbers, size=10).collect()
    assert numbers == [number for number in range(100) if number % 40 != 39]


def die_once(marker, row):
    if row["number"] == 200 and not marker.exists():
        marker.touch()
        os._exit(1)
    return row["number"]


@pytest.mark.workers
@pytest.mark.parametrize("options", [None, SKIP], ids=["plain", "skipping"])
def test_retried_part_replaces_its_output(read, tmp_path, options):
    rows = read(Source([300], shuffle), options=options)
    assert sorted(rows.map(partial(die_once, tmp_path / "died")).collect()) == [*range(300)]


@pytest.mark.workers
@may_skip_records
def test_crashing_record_is_skipped_although_the_order_changes(read):
    rows = read(Source([300], shuffle), options=SKIP)
    numbers = rows.map(lambda row: os._exit(1) if row["number"] == 77 else row["number"])
    assert sorted(numbers.collect()) == [*range(77), *range(78, 300)]


def get_stuck(name):
    yield from (0, 1)
    hang()


@pytest.mark.long
@pytest.mark.workers
@may_skip_records
def test_timeout_applies_to_each_record(read):
    def trickle(count):
        for number in range(count):
            take_time(0.2)
            yield number

    options = Options(timeout_s=1.5)
    assert read(Source([15], trickle), options=options).count() == 15
    with pytest.raises(TaskTimeoutError, match="while reading record 2 of stuck"):
        read(Source(["stuck"], get_stuck), options=options).collect()
    options = Options(timeout_s=1.5, on_bad_record="skip")
    assert read(Source(["stuck"], get_stuck), options=options).collect() == [0, 1]


@never_warns
def test_cache_reads_only_parts_with_a_new_version(read, calls):
    reader = calls.wrap("read", count_up)

    def run(versions):
        source = Source(versions.keys(), reader, version=versions.get)
        return read(source, options=CACHE).count(), calls.count("read")

    assert run({2: "a", 3: "a"}) == (5, 2)
    assert run({1: "a", 2: "a", 3: "b"}) == (6, 4)
    assert run({1: "a", 2: "a", 3: "b"}) == (6, 4)


def test_write_runs_again_without_reading_a_cached_part(read, calls):
    source = Source([3], calls.wrap("read", count_up), version=str)
    rows = read(source, options=CACHE)
    assert [rows.write(calls.wrap("write", len)) for _ in range(2)] == [[3], [3]]
    assert (calls.count("read"), calls.count("write")) == (1, 2)


def test_cache_notices_edited_files_and_edited_readers(read, calls, tmp_path):
    paths = [tmp_path / name for name in ("a[1]", "empty")]
    paths[0].write_text("a b")
    paths[1].touch()

    def run(split):
        source = Source(paths, calls.wrap("read", split))
        return read(source, options=CACHE).collect(), calls.count("read")

    def words(path):
        return path.read_text().split()

    assert run(words) == run(words) == (["a", "b"], 2)
    paths[0].write_text("a c")
    assert run(words) == (["a", "c"], 3)
    assert run(lambda path: path.read_text().upper().split()) == (["A", "C"], 5)


@pytest.mark.parametrize("version", [None, lambda part: None], ids=["omitted", "none"])
@may_start_over
def test_part_without_version_is_always_read_but_calls_are_reused(read, calls, tmp_path, version):
    (tmp_path / "folder").mkdir()
    source = Source([tmp_path / "folder"], lambda path: sorted(os.listdir(path)), version=version)
    names = read(source, options=CACHE).map(calls.wrap("paid", str.upper), retry=1)
    for name, expected in ("a", ["A"]), ("b", ["A", "B"]):
        (tmp_path / "folder" / name).touch()
        assert names.collect() == expected
    assert calls.count("paid") == 2


def test_cached_step_after_a_part_without_version_warns(read):
    with pytest.warns(MapReduceWarning, match="every run repeats step 1.* has no version"):
        read(Source([3], count_up), options=CACHE).map(get_number).collect()


def test_seeded_numbers_differ_between_parts_and_not_between_runs(read):
    draws = read(Source([3, 3], range), options=Options(seed=1)).map(lambda _: random.random())
    assert len({*draws.collect()}) == 6
    assert draws.collect() == draws.collect()


def test_source_is_an_input_of_a_job(server):
    source = Source([3, 2], reuse_row)

    def pair(number, row):
        return [(number, row["number"])]

    assert server.startup(source, pair, reducers.sum)
    expected = {0: 0, 1: 2, 2: 2}
    assert server.await_results() == sequential(source, pair, reducers.sum) == expected


async def read_later(part):
    yield part


@pytest.mark.parametrize(
    ("parts", "reader", "hint"),
    [
        ("a.avro", count_up, r"pass \[part\]"),
        ({1, 2}, count_up, "sort them"),
        ({"a": 1}, count_up, r"keys\(\), values\(\) or items\(\)"),
        (count_up, [1], "pass a list"),
        ([1], None, "read must be a function"),
        ([1], read_later, "cannot be an async function"),
    ],
    ids=["path", "set", "dict", "swapped", "none", "async"],
)
def test_wrong_argument_is_rejected_with_a_hint(parts, reader, hint):
    with pytest.raises(InputTypeError, match=hint):
        Source(parts, reader)


def test_single_result_of_read_is_rejected(read):
    with pytest.raises(InputUnreadableError, match="its keys would become the items"):
        read(Source([1], lambda part: {"a": part})).collect()


@pytest.mark.workers
def test_unpicklable_part_or_reader_is_named(read):
    connection = socket.socket()
    connection.close()
    with pytest.raises(InputTypeError, match="in the parts of the Source, item 1"):
        read(Source([1, connection], count_up)).collect()
    with pytest.raises(FunctionError, match=r"Source\(\) cannot be sent"):
        read(Source([1], lambda part: [connection.fileno()])).collect()


def test_dataset_of_a_source_points_to_persist(server):
    with pytest.raises(InputTypeError, match="persist"):
        server.dataset(Source([1], count_up))


@pytest.mark.parametrize("is_nested", [False, True])
def test_first_record_keeps_the_identity_of_an_object_that_a_step_knows(read, is_nested):
    levels = {"debug": {"rank": 0}, "error": {"rank": 1}}

    def parse(name):
        return {"level": levels[name]} if is_nested else levels[name]

    def is_error(record):
        return (record["level"] if is_nested else record) is levels["error"]

    records = read(Source([["error", "debug", "error"]], lambda names: map(parse, names)))
    assert records.map(is_error).collect() == [True, False, True]


@pytest.mark.parametrize("kind", ["call", "variable", "map"])
def test_first_record_is_kept_if_a_function_refills_the_same_row(read, kind):
    row = {}

    def fill(number):
        row["number"] = number
        return row

    def read_variable(count):
        for number in range(count):
            record = fill(number)
            yield record

    readers = {
        "call": lambda count: (fill(number) for number in range(count)),
        "variable": read_variable,
        "map": lambda count: map(fill, range(count)),
    }
    views = read(Source([4], readers[kind])).map(dict.values)
    assert views.map_batches(lambda batch: [[*view] for view in batch]).collect() == [
        [number] for number in range(4)
    ]
