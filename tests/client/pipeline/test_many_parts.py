"""A Source with many small parts is read in runs, with the results of one task for each part."""

import logging
import os
import random
import time
from collections import Counter
from operator import itemgetter

import pytest
from expected_warnings import may_skip_records
from waiting import eventually, hang, take_time

from map_reduce import Options, ServerInterface, Source, counter, origin, reducers
from map_reduce.errors import (
    BadKeyError,
    InputUnreadableError,
    MapError,
    WorkerBrokenError,
    WorkerDiedError,
)
from map_reduce.testing import ChaosCluster
from map_reduce.util.user_warnings import warn
from simulation.real_rings.records import SETTINGS

PARTS = range(1000)


def read_three(part):
    for number in range(3):
        yield {"part": part, "number": number}


ROWS = [row for part in PARTS for row in read_three(part)]


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=4, quiet=True) as server:
        yield server


def is_first_time(folder, name):
    try:
        (folder / str(name)).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def test_parts_share_tasks_if_that_cannot_be_noticed(server, tmp_path):
    options = Options(divide_by_time=True)
    server.read(Source(PARTS, read_three), options=options).save(tmp_path / "out", format="jsonl")
    assert len([*(tmp_path / "out").glob("part-*")]) < len(PARTS) / 2
    assert server.read(str(tmp_path / "out")).count() == len(ROWS)


def test_each_part_keeps_its_batch(server):
    rows = server.read(Source(range(310), read_three))
    assert rows.map_batches(lambda batch: [len(batch)]).collect() == [3] * 310


def test_cache_reads_only_a_changed_part(server, calls):
    def collect(changed):
        read = calls.wrap("read", read_three)
        source = Source(range(310), read, version=lambda part: part == changed)
        return server.read(source, options=Options(cache=True)).collect()

    assert collect(changed=-1) == collect(changed=200) == ROWS[:930]
    assert calls.count("read") == 310 + 1


def test_inline_error_is_not_retried(calls):
    source = Source(PARTS, calls.wrap("read", lambda part: [1 / (part - 40)]))
    with ServerInterface("inline", quiet=True) as server, pytest.raises(InputUnreadableError):
        server.read(source).count()
    assert calls.count("read") == 41


@pytest.mark.parametrize("seed", range(4))
def test_random_parts_give_the_items_and_origins_of_a_loop(server, seed):
    rng = random.Random(seed)
    lengths = [rng.choice([0, 0, 1, 3, 8, 9, 70]) for _ in range(rng.randrange(301, 900))]
    slow = {*rng.sample(range(len(lengths)), seed)}

    def read(part):
        index, length = part
        take_time(0.2 * (index in slow))
        row = {}
        for number in range(length):
            # Only some parts reuse their record.
            row = {} if index % 7 else row
            row["value"] = index, number
            yield row

    parts = [*enumerate(lengths)]
    rows = server.read(Source(parts, read))
    expected = [
        ({"value": (part[0], number)}, (f"part {part}", number))
        for part in parts
        for number in range(part[1])
    ]

    def with_origin(row):
        return row, (origin().file, origin().number)

    assert rows.map(with_origin).collect() == expected
    by_value = rows.sort("value", reverse=True)
    assert by_value.collect() == [row for row, _ in reversed(expected)]
    keys = Counter(row["value"][1] for row, _ in expected)
    assert dict(rows.count_by(lambda row: row["value"][1]).collect()) == keys


def get_library_buffer(name, make):
    """Return a buffer that, like one inside an installed package, no variable of ours refers to."""
    return vars(logging.getLogger("buffers")).setdefault(name, make())


@pytest.mark.parametrize(("buffers", "length"), [(1, 20), (2, 20), (1, 130)])
@pytest.mark.parametrize("is_in_library", [False, True])
def test_later_part_can_overwrite_a_buffer(server, calls, buffers, length, is_in_library):
    def make_pool():
        return [[[0] for _ in range(length)] for _ in range(buffers)]

    own = make_pool()

    def read(part):
        pool = get_library_buffer(f"{buffers} {length}", make_pool) if is_in_library else own
        buffer = pool[part % buffers]
        for cell in buffer:
            cell[0] = part
        return buffer

    expected = [[part] for part in range(310) for _ in range(length)]
    assert server.read(Source(range(310), calls.wrap("read", read))).collect() == expected
    assert calls.count("read") == 310


def use_cpu(seconds):
    end_s = time.process_time() + seconds
    while time.process_time() < end_s:
        pass


@pytest.mark.long
@pytest.mark.parametrize("holder", ["reader", "step", "library"])
@pytest.mark.parametrize("is_slow", [False, True])
def test_unusual_part_that_overwrites_a_buffer_is_read_once(server, calls, holder, is_slow):
    own = {}

    def fill(buffer, part):
        buffer["part"] = part
        return buffer

    def make_item(part):
        if holder == "library":
            return fill(get_library_buffer("header", dict), part)
        return fill(own, part) if holder == "reader" else part

    def read(part):
        # Only a buffer in a library has to be filled before the part turns out to be slow.
        item = make_item(part) if holder == "library" else None
        # The first records of a part can be copied.
        yield from ["line"] * 130
        if part == 1:
            use_cpu(0.06 * is_slow)
        yield "x" * (9 << 20) if part == 1 and not is_slow else "line"
        yield item or make_item(part)

    source = Source(range(400), calls.wrap("read", read))
    rows = server.read(source, options=Options(divide_by_time=True))
    header = {}
    if holder == "step":
        rows = rows.map(lambda item: item if type(item) is str else fill(header, item))
    assert rows.collect()[131::132] == [{"part": part} for part in range(400)]
    assert calls.count("read") == 400


@pytest.mark.parametrize("is_inline", [False, True])
def test_later_part_can_overwrite_a_record_that_follows_many_strings(
    server, inline_server, is_inline
):
    trailer = {}

    def read(part):
        yield from ["line"] * 130
        trailer["part"] = part
        yield trailer

    records = (inline_server if is_inline else server).read(Source(range(400), read))
    trailers = records.collect()[130::131]
    assert trailers == [{"part": part} for part in range(400)]


def test_items_of_a_step_still_share_their_objects(server, calls):
    def paginate(part):
        document = {"id": part}
        return [(document, page) for page in range(4)]

    source = Source(range(400), calls.wrap("read", lambda part: [part]))
    pages = server.read(source).flat_map(paginate).collect()
    assert len({id(document) for document, _ in pages}) == calls.count("read") == 400


def test_later_part_can_overwrite_a_record_that_cannot_be_copied(server):
    class Cell:
        def __reduce__(self):
            return int, (self.value,)

    cells = []

    def read(part):
        cells[:] = cells or [Cell()]
        cells[0].value = part
        return cells

    assert server.read(Source(range(310), read)).collect() == [*range(310)]


def test_later_part_can_overwrite_an_object_that_a_step_has_added(server):
    header = {}

    def read(part):
        header["part"] = part
        yield part

    pairs = server.read(Source(range(310), read)).map(lambda part: (part, header))
    assert pairs.collect() == [(part, {"part": part}) for part in range(310)]


def test_error_in_a_step_names_the_part_and_its_record(server):
    rows = server.read(Source(PARTS, read_three))
    with pytest.raises(MapError, match=r"record 2 of part 517 \(counted from 0\)"):
        rows.map(lambda row: 1 / (row != {"part": 517, "number": 2})).count()


@pytest.mark.parametrize("length", [0, 2])
def test_error_in_read_names_the_part_and_its_record(server, length):
    def read(part):
        yield from range(length)
        if part == 517:
            raise OSError("unplugged")

    with pytest.raises(InputUnreadableError, match=f"record {length} of part 517"):
        server.read(Source(PARTS, read)).count()


@pytest.mark.parametrize("fails_at", [0, 2])
def test_each_part_has_its_own_retries(server, tmp_path, calls, fails_at):
    def read(part):
        counter("opened").add()
        for row in read_three(part):
            if part % 5 == 2 and row["number"] == fails_at and is_first_time(tmp_path, part):
                raise OSError("try again")
            yield row

    source = Source(range(400), calls.wrap("read", read))
    # Without a shuffle, start() would stream its results, and so have no runs.
    run = server.read(source, options=Options(divide_by_time=True)).count_by("part").start()
    assert dict(run.result()) == dict.fromkeys(range(400), 3)
    assert run.counters == {"opened": 400}
    assert calls.count("read") == 400 + 80


def crash():
    os._exit(1)


def disconnect():
    raise ConnectionResetError


def declare_broken():
    raise WorkerBrokenError("the driver is gone")


ACTIONS = {
    "collect": (lambda rows: rows.collect(), ROWS),
    "count": (lambda rows: rows.count(), len(ROWS)),
    "sort": (lambda rows: rows.sort("number").collect(), sorted(ROWS, key=itemgetter("number"))),
    "count_by": (lambda rows: rows.count_by("part").sort().take(1), [(0, 3)]),
    "aggregate": (
        lambda rows: rows.aggregate(total=("part", reducers.sum)).collect(),
        [{"total": 3 * sum(PARTS)}],
    ),
}


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize(
    ("fail", "is_in_step"),
    [(disconnect, False), (disconnect, True), (crash, False), (declare_broken, True)],
)
def test_failure_repeats_no_other_part(server, tmp_path, calls, action, fail, is_in_step):
    def check(row):
        is_chosen = row["part"] in (0, 517, 999) and row["number"] == 1
        if is_chosen and is_first_time(tmp_path, row["part"]):
            fail()
        return row

    def read(part):
        return read_three(part) if is_in_step else map(check, read_three(part))

    rows = server.read(Source(PARTS, calls.wrap("read", read)))
    run, expected = ACTIONS[action]
    assert run(rows.map(check) if is_in_step else rows) == expected
    assert calls.count("read") == len(PARTS) + 3


def test_invalid_key_repeats_no_part(server, tmp_path):
    def read(part):
        assert is_first_time(tmp_path, part)
        return [[] if part == 517 else part]

    with pytest.raises(BadKeyError, match="part 517"):
        server.read(Source(PARTS, read)).group_by(lambda item: item).collect()


def test_error_lists_the_attempts_of_the_failed_part(server):
    source = Source(PARTS, lambda part: crash() if part == 517 else [part])
    with pytest.raises(WorkerDiedError, match=r"(?s)attempt 1\b.*attempt 2\b.*attempt 3\b"):
        server.read(source).count()


def test_timeout_repeats_no_other_part(server, tmp_path, calls):
    def read(part):
        if part == 517 and is_first_time(tmp_path, part):
            hang()
        return [part]

    parts = server.read(Source(PARTS, calls.wrap("read", read)), options=Options(timeout_s=2))
    assert parts.collect() == [*PARTS]
    assert calls.count("read") == len(PARTS) + 1


@pytest.mark.parametrize(("error", "attempts"), [(ValueError, 2), (OSError, 3)])
def test_failing_part_has_as_many_attempts_as_on_its_own(server, calls, error, attempts):
    def fail(row):
        raise error

    fail = calls.wrap("fail", fail)
    rows = server.read(Source(PARTS, read_three))
    with pytest.raises(MapError):
        rows.map(lambda row: row == {"part": 517, "number": 2} and fail(row)).count()
    assert calls.count("fail") == attempts


def test_finished_parts_keep_their_warnings_and_step_counts(server, tmp_path):
    def read(part):
        for number in range(3):
            row = {"number": number}
            yield row
            if part == 516:
                warn("a part is unusual")
        if part == 517 and is_first_time(tmp_path, part):
            crash()

    def repeat_number(row):
        yield from [row["number"]] * row["number"]

    rows = server.read(Source(PARTS, read), options=Options(divide_by_time=True))
    numbers = rows.filter(bool).flat_map(repeat_number)
    run = numbers.filter(lambda number: number == 2).map(str).count_by().start()
    with pytest.warns(match="a part is unusual"):
        assert run.result() == [("2", 2000)]
    assert [step.items_out for step in run.explain().steps[:5]] == [3000] * 3 + [2000] * 2


def test_sum_of_ints_and_a_float_reads_each_part_once(server, calls):
    source = Source(PARTS, calls.wrap("read", lambda part: [("all", 0.5 if part == 517 else 1)]))
    totals = server.read(source).reduce_by_key(lambda key, values: sum(values))
    assert totals.collect() == [("all", 999.5)]
    assert calls.count("read") == len(PARTS)


@may_skip_records
def test_rest_of_a_damaged_part_is_one_bad_record(server):
    def read(part):
        yield part
        if part == 217:
            raise EOFError

    rows = server.read(Source(range(400), read), options=Options(on_bad_record="skip:1"))
    assert rows.collect() == [*range(400)]


def test_take_reads_few_parts(server, calls):
    assert server.read(Source(PARTS, calls.wrap("read", read_three))).take(4) == ROWS[:4]
    assert calls.count("read") < 30


def test_adjacent_slow_parts_run_at_the_same_time(server, tmp_path):
    def read(part):
        if part in range(505, 509):
            (tmp_path / str(part)).touch()
            eventually(lambda: len(os.listdir(tmp_path)) == 4)
            yield len(os.listdir(tmp_path))

    assert server.read(Source(PARTS, read)).collect() == [4] * 4


@pytest.mark.long
def test_large_part_in_a_run_is_read_once_for_several_workers(server, calls):
    def length(part):
        return 1500 if part == 507 else 1

    def note(part):
        take_time(0.005 * (part == 507))
        return origin().file, origin().number, os.getpid()

    source = Source(PARTS, calls.wrap("read", lambda part: [part] * length(part)))
    notes = server.read(source).map(note).collect()
    expected = [(f"part {part}", number) for part in PARTS for number in range(length(part))]
    assert [note[:2] for note in notes] == expected
    assert len({pid for name, _, pid in notes if name == "part 507"}) > 1
    assert calls.count("read") == len(PARTS)


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("victim", ["master", "other"])
def test_each_part_counts_once_after_a_node_dies(tmp_path, victim):
    def read(part):
        if part == 700:
            (tmp_path / "halfway").touch()
            eventually((tmp_path / "killed").exists)
        return [part]

    with ChaosCluster(3, settings=SETTINGS) as cluster, cluster.server() as server:
        parts = server.read(Source(PARTS, read), options=Options(divide_by_time=True))
        handle = parts.count_by().start()
        eventually((tmp_path / "halfway").exists)
        master = cluster.master_of(handle.id)
        other = next(node for node in cluster.running if node is not master)
        cluster.kill(master if victim == "master" else other)
        (tmp_path / "killed").touch()
        assert sorted(handle.result(90)) == [(part, 1) for part in PARTS]
