"""A run needs only a few network round trips, regardless of its number of splits and parts."""

from __future__ import annotations

import os
import select
import threading

import pytest

from map_reduce import ServerInterface
from map_reduce.client.inputs import pending_blocks
from map_reduce.errors import FunctionError, Unreachable
from map_reduce.messages import CheckFiles, CheckFunctions, GetChunk, GetNode, PutChunk, names
from map_reduce.session.local_cluster import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]

NODES = 3
WAIT_S = 60
ITEMS = [os.urandom(100) for _ in range(5000)]


@pytest.fixture(scope="module")
def server():
    with (
        LocalCluster(NODES, slots=1) as ring,
        ServerInterface(str(ring.nodes[0].address), quiet=True) as connected,
    ):
        yield connected


@pytest.fixture(autouse=True)
def many_splits(monkeypatch):
    monkeypatch.setattr(
        "map_reduce.client.pipeline.planning.task_division.can_start_with_few_tasks",
        lambda *job: False,
    )


@pytest.fixture
def watch(server, monkeypatch):
    """Return a function that installs a callback for the outgoing messages of each round trip."""
    peers = server._session.peers
    send, send_series = peers.send, peers.send_series

    def begin(note):
        def send_one(peer, message, *rest):
            note([message])
            return send(peer, message, *rest)

        def send_many(peer, messages, *rest):
            note(messages)
            return send_series(peer, messages, *rest)

        monkeypatch.setattr(peers, "send", send_one)
        monkeypatch.setattr(peers, "send_series", send_many)

    return begin


def has_input(messages):
    first = messages[0]
    is_piece = isinstance(first, PutChunk)
    return is_piece and first.ref.name != names.specification(names.get_job_id(first.ref.name))


def test_list_upload_and_result_fetch_send_requests_concurrently(server, watch):
    gate = threading.Barrier(NODES + 1, timeout=WAIT_S)
    stores, fetches = [], []

    def note(messages):
        if has_input(messages):
            stores.append(len(messages))
        if isinstance(messages[0], GetChunk):
            fetches.append(len(messages))
        if has_input(messages) or isinstance(messages[0], CheckFunctions):
            gate.wait()

    watch(note)
    results = server.read(ITEMS).map(lambda item: item * 10).collect()
    assert results == [item * 10 for item in ITEMS]
    assert len(stores) == NODES < min(stores)
    assert len(fetches) <= NODES < sum(fetches)


def test_upload_of_large_input_buffers_bounded_bytes(server, watch, monkeypatch):
    monkeypatch.setattr(pending_blocks, "WAITING_BYTES_MAX", 200_000)
    sizes = []

    def note(messages):
        if has_input(messages):
            sizes.append(sum(len(piece.data) for piece in messages))

    watch(note)
    assert server.read(ITEMS).count() == len(ITEMS)
    assert 0 < max(sizes) < 300_000


def test_file_check_is_sent_to_all_nodes_concurrently(server, watch, tmp_path):
    (path := tmp_path / "lines.txt").write_text("a\nb\n")
    gate = threading.Barrier(NODES, timeout=WAIT_S)
    passed = []
    watch(lambda messages: isinstance(messages[0], CheckFiles) and passed.append(gate.wait()))
    assert server.read(path).count() == 2
    assert len(passed) == NODES


def test_members_and_slot_counts_are_refreshed_in_one_round_trip(server, watch, monkeypatch):
    gate = threading.Barrier(2 + NODES, timeout=WAIT_S)
    # Flush pending releases, because a resent release would block at the barrier.
    server._session.flush()
    monkeypatch.setattr(server._session, "_capacity_expires_s", 0)
    watch(lambda messages: gate.wait())
    assert server._session.capacity()[0] == NODES


def test_slot_count_query_is_retried_after_outage(server, watch, monkeypatch):
    unasked = [*server._session.members()]

    def fail_at_first(messages):
        if isinstance(messages[0], GetNode) and unasked:
            raise Unreachable(f"{unasked.pop()}: no reply")

    monkeypatch.setattr(server._session, "_capacity_expires_s", 0)
    watch(fail_at_first)
    assert server._session.capacity()[0] == NODES
    assert not unasked


def test_release_request_is_not_resent_if_reply_is_read_late(server, watch, monkeypatch):
    monkeypatch.setattr("map_reduce.session.cluster.LATE_READ_S", WAIT_S)
    assert server.read([1]).collect() == [1]
    ((posted, _),) = server._session._unread
    assert select.select([posted], [], [], WAIT_S)[0]
    posted.deadline, sent = 0, []
    watch(sent.extend)
    server._session.flush()
    assert not sent


class LoadsOnlyHere:
    def __init__(self):
        self.pid = os.getpid()

    def __setstate__(self, state):
        if state["pid"] != os.getpid():
            raise ValueError("not in this process")

    def __call__(self, key, value):
        return []


@pytest.mark.parametrize("ending", ["well", "badly", "never"])
def test_function_check_error_takes_precedence_over_input_error(server, ending, monkeypatch):
    monkeypatch.setattr("map_reduce.client.checks.function_check.CHECK_S_MAX", WAIT_S)

    def items():
        yield from ITEMS
        while ending == "never":
            yield from ITEMS
        if ending == "badly":
            raise KeyError("the input has failed")

    with pytest.raises(FunctionError, match="not in this process"):
        server.startup(items(), LoadsOnlyHere(), lambda key, values: 0)
