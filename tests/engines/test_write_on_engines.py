"""On every engine, the receipts of a ``write`` cover each item once."""

import os

import pytest
from engines_here import ENGINES, REAL
from write_log import WriteLog, fail_at_first, flatten, is_first_time, reject

from map_reduce import Options, ServerInterface
from map_reduce.errors import MapReduceWarning
from map_reduce.util.scratch import remove_abandoned

pytestmark = pytest.mark.long

NUMBERS = range(200)
SKIP = Options(on_bad_record="skip")


@pytest.fixture(scope="module", params=["small", *REAL])
def engine(request):
    with ENGINES[request.param]() as given, ServerInterface(given, quiet=True) as server:
        yield server
    # Engines kill their workers, which leaves temporary folders behind.
    remove_abandoned()


@pytest.fixture
def log(tmp_path):
    return WriteLog(tmp_path / "written")


def test_sorted_items_are_written_once_and_committed_in_order(engine, log):
    numbers = engine.read(NUMBERS[::-1]).sort()
    assert numbers.write(log.writer(), size=16, commit=flatten) == log.items == [*NUMBERS]


def test_killed_worker_leaves_one_receipt_per_item(engine, log, tmp_path):
    insert = log.writer()

    def insert_and_die(batch):
        insert(batch)
        if 55 in batch and is_first_time(tmp_path / "died"):
            os._exit(1)
        return batch

    assert engine.read(NUMBERS).write(insert_and_die, size=10, commit=flatten) == [*NUMBERS]
    assert log.items.count(55) == 2


@pytest.mark.parametrize("error", [ValueError, OSError])
def test_confirming_bad_items_repeats_no_successful_batch(engine, log, error):
    bad = {0, 33, 34, 199}
    with pytest.warns(MapReduceWarning, match="^4 bad records were skipped"):
        receipts = engine.read(NUMBERS, options=SKIP).write(log.writer(reject(bad, error)), size=16)
    assert flatten(receipts) == log.items == [n for n in NUMBERS if n not in bad]


def test_item_is_written_once_after_a_short_outage(engine, log, tmp_path):
    insert = log.writer(fail_at_first(70, tmp_path / "failed"))
    receipts = engine.read(NUMBERS, options=SKIP).write(insert, size=16)
    assert flatten(receipts) == log.items == [*NUMBERS]
