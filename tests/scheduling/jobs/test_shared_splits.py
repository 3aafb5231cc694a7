"""A node fetches a stored split once for all tasks that read a range of its records."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from map_reduce.errors import BlockMissingError, MapReduceError
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    Functions,
    MapWork,
    PartItems,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.runner.fetch import NodeInputFetcher

BLOCK = BlockRef("job/result/1-0", 4, b"")
PART = PartItems(b"", BLOCK, 10)
JOINED = PartItems(b"", None, 10, pieces=(b"da", b"ta"))


class FakeBlocks:
    def __init__(self):
        self.fetches = 0
        self.is_wanted = True
        self.during_fetch = lambda: None

    def fetch(self, ref, path):
        self.fetches += 1
        path.write_bytes(b"da")
        self.during_fetch()
        path.write_bytes(b"data")
        return path


@pytest.fixture
def blocks():
    return FakeBlocks()


@pytest.fixture
def fetcher(blocks, tmp_path):
    return NodeInputFetcher(None, blocks, None, None, tmp_path, lambda _: blocks.is_wanted, float)


def make_order(first=0, last=None, split=PART):
    return StartAttempt(
        attempt=AttemptId("job", "map", 0, 0, 1, first, 2),
        epoch=1,
        master=Address("me", 1),
        functions=Functions(b"", None, b""),
        work=MapWork(split, 1, first=first, last=last),
        rules=TaskRules(timeout_s=60.0),
        careful=False,
    )


def read_split(fetcher, order):
    try:
        return fetcher._fetch(order).split.read_bytes()
    finally:
        fetcher.forget(order.attempt)


def list_files(folder):
    return [path for path in folder.rglob("*") if path.is_file()]


@pytest.mark.parametrize("split", [PART, JOINED])
def test_concurrent_ranges_share_one_copy_until_the_stage_ends(fetcher, blocks, tmp_path, split):
    barrier = threading.Barrier(4)

    def read_range(first):
        barrier.wait()
        return read_split(fetcher, make_order(first, first + 1, split))

    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(read_range, range(4))] == [b"data"] * 4
    assert blocks.fetches == (split is PART)
    fetcher.forget_stages("job", ended=[1], unread=[1, 2])
    assert len(list_files(tmp_path)) == 1
    fetcher.forget_stages("job", ended=[1, 2], unread=[])
    assert not list_files(tmp_path)


def test_undivided_split_is_deleted_with_its_attempt(fetcher, tmp_path):
    assert read_split(fetcher, make_order()) == b"data"
    assert not list_files(tmp_path)


def test_split_is_not_fetched_again_for_requeued_records(fetcher, blocks):
    whole = make_order()
    fetcher._fetch(whole)
    fetcher.share_split(whole)
    fetcher.share_split(whole)
    fetcher.forget(whole.attempt)
    assert read_split(fetcher, make_order(5)) == b"data"
    assert blocks.fetches == 1


def test_failed_fetch_leaves_no_partial_copy(fetcher, blocks):
    def fail():
        raise BlockMissingError("no replica responds")

    blocks.during_fetch = fail
    with pytest.raises(BlockMissingError):
        read_split(fetcher, make_order(1))
    blocks.during_fetch = lambda: None
    assert read_split(fetcher, make_order(1)) == b"data"


def test_attempt_cancelled_during_fetch_leaves_no_copy(fetcher, blocks, tmp_path):
    blocks.during_fetch = lambda: setattr(blocks, "is_wanted", False)
    for first in (1, 2):
        with pytest.raises(MapReduceError, match="no longer wanted"):
            read_split(fetcher, make_order(first))
    assert blocks.fetches == 1
    assert not list_files(tmp_path)
