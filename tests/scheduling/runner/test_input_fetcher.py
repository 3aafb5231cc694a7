"""The files that a node fetches for attempts: their content, reuse and deletion."""

from types import SimpleNamespace

import pytest
from scheduling_fakes import items, member

from map_reduce.errors import MapReduceError
from map_reduce.messages import (
    Allowance,
    AttemptId,
    BlockRef,
    CallWork,
    Functions,
    MapWork,
    OutputPart,
    StartAttempt,
)
from map_reduce.messages.local_files import SMALL_BYTES_MAX, LocalEntry, LocalGap, LocalInput
from map_reduce.messages.splits import PartItems
from map_reduce.scheduling.runner import fetch as fetch_module
from map_reduce.scheduling.runner.fetch import NodeInputFetcher, fetch_failure


def block(name):
    """Return a block whose content is its name."""
    return BlockRef(name, len(name), b"")


SPLIT = PartItems(b"", None, 1, pieces=(b"<", block("ab"), b"-", block("long"), b">"))


def order(task=0, job_id="job", stage=0, split=SPLIT, code=None, side_inputs=(), **work):
    attempt = AttemptId(job_id, "map", task, 0, stage=stage)
    functions = Functions(b"", code, b"")
    return StartAttempt(
        attempt, 1, None, functions, MapWork(split, 1, **work), None, False, side_inputs=side_inputs
    )


class Node:
    """A fetcher, and the blocks of its ring."""

    def __init__(self, scratch, **options):
        self.scratch, self.requested, self.is_wanted = scratch, [], True
        peers = SimpleNamespace(member=member(1))
        self.fetcher = NodeInputFetcher(
            peers, self, None, None, scratch, lambda order: self.is_wanted, float, **options
        )

    def get(self, ref):
        self.requested.append(ref.name)
        return ref.name.encode()

    def fetch(self, ref, path):
        path.write_bytes(self.get(ref))
        return path

    def input_of(self, order):
        with pytest.raises(StopIteration) as end:
            next(self.fetcher.fetch(order))
        return end.value.value

    def files(self):
        return {path for path in self.scratch.rglob("*") if path.is_file()}


def test_whole_split_is_joined_in_order_and_deleted_with_its_attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(fetch_module, "BLOCK_IN_MEMORY_BYTES_MAX", 2)
    node = Node(tmp_path)
    assert node.input_of(order(split=items(0))) == LocalInput()
    first, second = (node.input_of(order(task)).split for task in range(2))
    assert (first.read_bytes(), node.files()) == (b"<ab-long>", {first, second})
    node.fetcher.forget(order().attempt)
    assert node.files() == {second}


def test_ranges_reuse_split_and_functions_until_stage_or_job_ends(tmp_path):
    node, code = Node(tmp_path), block("code")
    assert node.fetcher.find_functions_file("job") is None
    node.input_of(order(stage=1, code=code))
    node.fetcher.share_split(order(stage=1))
    node.fetcher.forget(order(stage=1).attempt)
    shared = node.input_of(order(1, stage=1, code=code, first=1))
    assert node.input_of(order(2, stage=1, code=code, last=5)) == shared
    assert (node.requested, shared.split.read_bytes()) == (["code", "ab", "long"], b"<ab-long>")
    rerun = node.input_of(order(stage=1, split=PartItems(b"", block("new"), 1), first=1)).split
    assert rerun.read_bytes() == b"new"
    later = node.input_of(order(stage=10, first=1)).split
    other = node.input_of(order(job_id="other")).split
    node.fetcher.forget_stages("job", [1], [10])
    assert node.files() == {node.fetcher.find_functions_file("job"), later, other}
    node.fetcher.forget_job("job")
    node.fetcher.forget_stages("job", [1], [])
    assert node.files() == {other}


def test_split_is_not_fetched_for_stopped_attempt(tmp_path):
    node = Node(tmp_path)
    node.is_wanted = False
    with pytest.raises(MapReduceError, match="no longer wanted"):
        node.input_of(order(first=1))
    assert (node.requested, node.files()) == ([], set())


def test_blocks_that_remote_workers_have_become_gaps(tmp_path):
    for remote, content, gaps in [
        ({"ab"}, b"<-long>", [(1, "ab")]),
        ({"long"}, b"<ab->", [(4, "long")]),
        ({"ab", "long"}, b"<->", [(1, "ab"), (2, "long")]),
    ]:
        local = Node(tmp_path, is_remote=remote.__contains__).input_of(order(first=1))
        assert local.split.read_bytes() == content
        assert local.gaps == tuple(LocalGap(local.split, *gap) for gap in gaps)


def test_side_inputs_are_fetched_once_per_kind_and_run_of_their_stage(tmp_path, monkeypatch):
    parts = OutputPart(1, b"inline ", None), OutputPart(1, b"", block("part"))
    end = SimpleNamespace(parts=parts, samples=[OutputPart(1, b"sample", None)])
    monkeypatch.setattr(fetch_module, "StageEnd", SimpleNamespace(decode=lambda data: end))
    sides = [
        SimpleNamespace(stage=2, end=block(name), is_sample=is_sample)
        for name, is_sample in [("a", False), ("a", True), ("b", True)]
    ]
    node = Node(tmp_path)
    for task in range(2):
        paths = node.input_of(order(task, split=items(0), side_inputs=sides)).side_inputs
        assert [path.read_bytes() for path in paths] == [b"inline part", b"sample", b"sample"]
    node.fetcher.forget_stages("job", [2], [])
    assert (node.requested, node.files()) == (["a", "part", "a", "b"], set(paths))
    node.fetcher.forget_stages("job", [], [2])
    assert node.files() == set()


def test_cache_entries_stay_in_memory_until_their_total_reaches_limit(tmp_path):
    def cached(first, size_bytes, data=b"data"):
        return SimpleNamespace(first=first, entry=SimpleNamespace(size_bytes=size_bytes, data=data))

    cache = SimpleNamespace(read=lambda entry: entry.data, fetch=lambda entry, path: entry.data)
    ranges = [
        cached(4, 1),
        cached(5, SMALL_BYTES_MAX - 1),
        cached(6, 0, None),
        cached(7, 1),
        cached(8, 1),
        cached(9, 1),
        cached(10, 1, None),
    ]
    started = order(
        split=items(0), first=5, cache=SimpleNamespace(split=SimpleNamespace(ranges=ranges))
    )
    *small, first, second, lost = Node(tmp_path, cache=cache).input_of(started).entries
    assert (small, lost) == (
        [None, LocalEntry(None, b"data"), None, LocalEntry(None, b"data")],
        None,
    )
    assert len({first[0], second[0]} - {None}) == 2


def test_journals_are_fetched_only_for_repeated_calls(tmp_path):
    node = Node(tmp_path, journals=lambda: SimpleNamespace(fetch=lambda *args: ("journal",)))
    for is_repeat in (False, True):
        started = order(split=items(0), calls=CallWork(None, Allowance(), is_repeat))
        assert node.input_of(started).journals == ("journal",) * is_repeat


def test_only_os_error_blames_this_node():
    for error, kind, is_local in (
        (OSError(), "ClusterError", True),
        (MapReduceError(), "BlockMissingError", False),
    ):
        failed = fetch_failure(member(1).address, order(), error)
        assert (failed.failure.kind, failed.is_local, failed.retry) == (kind, is_local, True)


def test_split_that_is_one_remote_block_is_not_fetched(tmp_path):
    node = Node(tmp_path, is_remote=lambda name: True)
    local = node.input_of(order(split=PartItems(b"", block("ab"), 1)))
    assert (node.requested, local.gaps) == ([], (LocalGap(local.split, 0, "ab"),))
