"""The private ``bytes_max`` of a write ends a batch early, and changes nothing else."""

import os
import random
from dataclasses import dataclass
from datetime import date
from http import HTTPStatus
from uuid import UUID

import pytest
from waiting import take_time
from write_log import WriteLog, flatten, is_first_time, reject

from map_reduce import Options, ServerInterface
from map_reduce.errors import MapReduceWarning
from map_reduce.execution.operations.batch_meter import CHUNK_ITEMS_MAX, count_bytes

BYTES_MAX = 100_000
LARGE = 30_000
SKIP = Options(on_bad_record="skip")
BOTH_MODES = pytest.mark.parametrize("options", [None, SKIP], ids=["fail", "skip"])


@dataclass
class Document:
    text: str


def make_row(number, length=LARGE):
    return {"id": number, "content": "x" * length}


def make_mixed_row(number):
    return make_row(number, LARGE if number % 50 > 40 else 1)


def list_ids(batch):
    return [row["id"] for row in batch]


def write(rows, function=list_ids, size=5000):
    return rows._start_write(function, size, bytes_max=BYTES_MAX).result()


def take_batch(rows, size):
    """Return the first batch of the rows, as a plain loop finds it."""
    total = 0
    for length, row in enumerate(rows, 1):
        total += count_bytes([row], BYTES_MAX)
        if total >= BYTES_MAX or length == size:
            return rows[:length]
    return rows


@BOTH_MODES
@pytest.mark.parametrize("seed", range(6))
def test_batches_match_a_plain_loop(read, options, seed):
    chance = random.Random(seed)
    size = chance.choice([3, 40, 5000])
    lengths = []
    for _ in range(12):
        longest = chance.choice([10, 10, 3000, LARGE, 2 * BYTES_MAX])
        lengths += [chance.randrange(longest) for _ in range(chance.randrange(70))]
    rows = [make_row(*pair) for pair in enumerate(lengths)]
    # A single record gives a single task, whose batches do not depend on task boundaries.
    items = read([0], options=options).flat_map(lambda _: enumerate(lengths))
    receipts = write(items.map(lambda pair: make_row(*pair)), size=size)
    assert flatten(receipts) == list_ids(rows)
    expected = [list_ids(take_batch(rows[batch[0] :], size)) for batch in receipts]
    if options is None:
        assert receipts == expected
    else:
        # The write has its own stage, in which the end of a task also ends a batch.
        assert all(len(got) <= len(full) for got, full in zip(receipts, expected, strict=True))


STEPS = {
    "map": lambda rows: rows,
    "map_batches": lambda rows: rows.map_batches(list, size=70),
    "sort": lambda rows: rows.sort("id"),
    "join": lambda rows: rows.join(rows.select("id"), on="id").map(lambda pair: pair[0]),
    "group": lambda rows: rows.group_by(lambda row: row["id"] % 2).flat_map(lambda pair: pair[1]),
}


@BOTH_MODES
@pytest.mark.parametrize("step", STEPS)
def test_limit_holds_after_any_step(read, options, step):
    rows = STEPS[step](read([200], options=options).flat_map(range).map(make_mixed_row))
    receipts = write(rows, lambda batch: [(row["id"], len(row["content"])) for row in batch])
    assert sorted(number for number, _ in flatten(receipts)) == [*range(200)]
    assert max(sum(length > 1 for _, length in batch) for batch in receipts) == 4


@BOTH_MODES
def test_small_rows_have_the_same_batches_as_without_a_limit(read, options):
    rows = read(range(500), options=options).map(lambda number: make_row(number, 5))
    assert write(rows, size=70) == rows.write(list_ids, size=70)


def test_few_large_rows_are_read_ahead_of_their_batch(read):
    made = []

    def make(number):
        made.append(number)
        return make_row(number, LARGE if number >= 200 else 1)

    rows = read([400]).flat_map(range).map(make)
    ahead = write(rows, lambda batch: made[-1] - batch[-1]["id"])
    assert max(ahead) < CHUNK_ITEMS_MAX
    assert set(ahead[-10:]) == {0}


@pytest.mark.parametrize(
    "make",
    [
        lambda _: b"x" * LARGE,
        lambda _: [1, {"deep": [[("x" * LARGE,)]]}],
        lambda _: [*[None] * 50, "x" * LARGE, *[None] * 50],
        lambda _: [0.5] * (LARGE // 32),
        lambda _: Document("x" * LARGE),
        lambda numpy: numpy.zeros((2, LARGE // 16)),
        lambda numpy: numpy.zeros(LARGE)[: LARGE // 8],
        lambda numpy: numpy.array(["x" * LARGE], dtype=object),
    ],
)
def test_size_of_nested_value_is_counted(make):
    row = {"id": UUID(int=1), "day": date.min, "status": HTTPStatus.OK}
    assert count_bytes([row], BYTES_MAX) < 200
    row["value"] = make(pytest.importorskip("numpy"))
    assert LARGE <= count_bytes([row], BYTES_MAX) < 1.2 * LARGE


def test_item_that_contains_itself_fills_a_batch():
    item = []
    item += [item, item]
    assert count_bytes([item], BYTES_MAX) >= BYTES_MAX


@pytest.mark.parametrize("error", [ValueError, OSError])
def test_bad_rows_repeat_no_successful_call(read, tmp_path, error):
    bad = {0, 43, 44, 45, 52, 147, 199}
    made = WriteLog(tmp_path / "made")
    written = WriteLog(tmp_path / "written")
    record = made.writer()
    insert = written.writer(reject(bad, error))
    rows = read(range(200), options=SKIP).map(lambda number: make_mixed_row(*record([number])))
    with pytest.warns(MapReduceWarning, match="^7 bad records were skipped"):
        receipts = write(rows, lambda batch: insert(list_ids(batch)))
    assert flatten(receipts) == written.items == [n for n in range(200) if n not in bad]
    assert made.items == [*range(200)]


@pytest.mark.long
@BOTH_MODES
def test_killed_worker_leaves_one_receipt_per_row(worker_server, tmp_path, options):
    def insert(batch):
        if 46 in list_ids(batch) and is_first_time(tmp_path / "died"):
            os._exit(1)
        return list_ids(batch)

    rows = worker_server.read(range(200), options=options).map(make_mixed_row)
    assert flatten(write(rows, insert)) == [*range(200)]


@pytest.mark.long
@pytest.mark.parametrize("fatal", [44, 46, 96])
def test_row_that_always_kills_its_worker_is_skipped(worker_server, tmp_path, fatal):
    deaths = WriteLog(tmp_path / "deaths")
    record_death = deaths.writer()

    def insert(batch):
        if fatal in list_ids(batch):
            record_death([fatal])
            os._exit(1)
        reject({fatal + 2})(list_ids(batch))
        return list_ids(batch)

    rows = worker_server.read([200], options=SKIP).flat_map(range).map(make_mixed_row)
    with pytest.warns(MapReduceWarning, match="^2 bad records were skipped"):
        receipts = write(rows, insert)
    assert flatten(receipts) == [n for n in range(200) if n not in (fatal, fatal + 2)]
    # As without a limit, the batch is tried twice, and then the row alone.
    assert len(deaths.items) <= 3


@pytest.mark.long
@BOTH_MODES
def test_divided_tasks_write_each_row_once(tmp_path, options):
    log = WriteLog(tmp_path / "written")
    insert = log.writer(lambda _: take_time(0.15))
    with ServerInterface(slots=4, quiet=True) as server:
        rows = server.read(range(600), options=options).map(make_mixed_row)
        receipts = write(rows, lambda batch: (os.getpid(), insert(list_ids(batch))), size=20)
    assert flatten(batch for _, batch in receipts) == log.items == [*range(600)]
    assert len({pid for pid, _ in receipts}) > 1
