"""The shuffle client: concurrency limits, lost map outputs and cancelled fetches."""

from __future__ import annotations

import os
import random
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from guards import guard, guarded
from transport_in_memory import MemoryNetwork, MemoryTransport
from waiting import eventually, take_time

from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import (
    NotListening,
    ProtocolError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    Functions,
    GetRanges,
    NoBlock,
    Ranges,
    ReduceWork,
    Request,
    SideInput,
    Source,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.runner import shuffle
from map_reduce.scheduling.runner.fetch import NodeInputFetcher
from map_reduce.scheduling.runner.fetch_window import (
    BYTES_MIN,
    IN_FLIGHT_MAX,
    SLOW_S,
    TIMEOUT_LARGE_S,
    TIMEOUT_S,
)
from map_reduce.scheduling.runner.peer_limits import THREADS_MAX, ShuffleLinks
from map_reduce.scheduling.runner.shuffle import LostSource, ShuffleClient
from map_reduce.scheduling.runner.shuffle_plan import FetchPlan
from map_reduce.scheduling.runner.shuffle_service import read_ranges

ME = Member(Address("me", 1), 1)
WAIT_S = 30
JOB = "job"
LARGE = 4 * BYTES_MIN


def content(name, length):
    return random.Random(name).randbytes(length)


class Peer:
    """A fake node that serves map outputs.

    With ``held``, each request blocks until the test calls ``answer``. ``twist`` is an optional
    function that overrides responses.
    """

    def __init__(self, network, name, *, held=False, twist=None):
        self.store = MemoryBlockStore()
        self.transport = MemoryTransport(network)
        self.address = self.transport.listen(Address(name, 0))
        self.asked = []
        self.arrived = threading.Semaphore(0)
        self.may_answer = threading.Semaphore(0)
        self.under_way = self.in_flight_max = 0
        self._lock = threading.Lock()
        self._held = held
        self._twist = twist
        self.transport.serve(self._answer)

    def keep(self, name, length):
        data = content(name, length)
        self.store.adopt_bytes(BlockRef(name, length, b""), data)
        return Source(self.address, name, 0, length)

    def _answer(self, request: Request):
        with self._lock:
            self.asked.append(request.body)
            self.under_way += 1
            self.in_flight_max = max(self.in_flight_max, self.under_way)
        self.arrived.release()
        if self._held:
            self.may_answer.acquire(timeout=WAIT_S)
        with self._lock:
            self.under_way -= 1
        reply = read_ranges(self.store, request.body)
        return reply if self._twist is None else self._twist(request.body, reply)

    def await_requests(self, count):
        for _ in range(count):
            assert self.arrived.acquire(timeout=WAIT_S)

    def answer(self, count):
        for _ in range(count):
            self.may_answer.release()


class World:
    """A node with a shuffle client, and its fake peers."""

    def __init__(self, closing, folder):
        self.network = MemoryNetwork()
        self.store = MemoryBlockStore()
        self._closing = closing
        self.folder = folder
        self.transport = MemoryTransport(self.network)
        self.links = ShuffleLinks()
        # Callbacks run in reverse order, so the links close after the transport.
        closing.callback(self.links.close)
        closing.callback(self.transport.close)
        self.unwanted = set()
        # A fake clock keeps response times independent of the machine's load.
        self.seconds = 0.0
        self.shuffling = self.shuffling_over(self.transport)
        closing.callback(self.shuffling.close)

    def shuffling_over(self, transport):
        peers = Peers(transport, timeout_s=1, me=ME)
        return ShuffleClient(peers, self.store, self.links, self._wants, now_s=lambda: self.seconds)

    def _wants(self, order):
        return order.attempt not in self.unwanted

    def peer(self, name, **how):
        """Add a peer that is already measured as fast, which allows concurrent requests."""
        created = Peer(self.network, name, **how)
        self.links.record_response(created.address, BYTES_MIN // 2, 0.0001)
        self._closing.callback(created.transport.close)
        self._closing.callback(created.answer, 1000)
        return created

    def fetch(self, sources, task=0, shuffling=None):
        """Fetch the sources, and return the bytes of each."""
        order = order_of(sources, task)
        result = (shuffling or self.shuffling).fetch(order, order.work, lambda: self._made(task))
        return [p.read_bytes()[offset : offset + length] for p, offset, length in result]

    def _made(self, task):
        folder = self.folder / str(task)
        folder.mkdir(exist_ok=True)
        return folder

    def await_waiting(self, address, calls):
        """Wait until at least this many calls are queued for the peer."""
        queues = self.links._peer_queues._waiting
        eventually(lambda: len(queues.get(address, ())) >= calls)

    def begin(self, sources, task=0):
        return Fetch(self, sources, task)


class Fetch:
    """Runs a fetch in a background thread."""

    def __init__(self, world, sources, task):
        self._world, self._sources, self._task = world, sources, task
        self._came = self._error = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        try:
            self._came = self._world.fetch(self._sources, self._task)
        except Exception as error:  # noqa: BLE001  the test inspects it
            self._error = error

    def end(self):
        self._thread.join(WAIT_S)
        assert not self._thread.is_alive()
        if self._error is not None:
            raise self._error
        return self._came


class Scripted:
    """A fake transport that returns scripted responses, and then repeats the last one."""

    def __init__(self, *answers):
        self._answers = list(answers)
        # (requested bytes, timeout) for each request.
        self.asked = []

    def call(self, peer, request, timeout_s):
        wanted = sum(row[2] for row in request.body.rows)
        self.asked.append((wanted, timeout_s))
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer(request.body)


class Silence:
    """A fake transport whose calls block until the test makes them time out."""

    def __init__(self):
        self.asked = []
        self.arrived = threading.Semaphore(0)
        self.over = defaultdict(lambda: threading.Semaphore(0))

    def call(self, peer, request, timeout_s):
        self.asked.append(peer)
        over = self.over[peer]
        self.arrived.release()
        over.acquire(timeout=WAIT_S)
        raise Unreachable("no reply")


def order_of(sources, task=0):
    return StartAttempt(
        attempt=AttemptId(JOB, "reduce", task, 0),
        epoch=1,
        master=ME.address,
        functions=Functions(b"", None, b""),
        work=ReduceWork.of(0, 1, 1, sources),
        rules=TaskRules(timeout_s=60.0),
        careful=False,
    )


class GuardedFetch(shuffle._ShuffleFetch):
    """A fetch that asserts that its lock is held whenever its plan or attributes change."""

    def __init__(self, *args):
        super().__init__(*args)
        self.plan.lock = self._lock
        self._made = True

    def __setattr__(self, name, value):
        begins = "_made" not in self.__dict__
        assert begins or self._lock.locked(), f"{name} is changed without the lock"
        super().__setattr__(name, value)


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(shuffle, "_ShuffleFetch", GuardedFetch)
    monkeypatch.setattr(
        shuffle, "FetchPlan", guarded(FetchPlan, "take", "put_back", "mark_received")
    )
    with ExitStack() as closing:
        created = World(closing, tmp_path)
        guard(created.links, created.links._lock, "_windows")
        guard(created.shuffling, created.shuffling._lock, "_fetches")
        yield created


def test_sources_from_many_nodes_are_returned_in_requested_order(world):
    peers = [world.peer(name) for name in "abc"]
    lengths = (5, 0, LARGE, 3 * LARGE + 7, 1, 70_000)
    sources = []
    for number, length in enumerate(lengths):
        for peer in peers:
            sources.append(peer.keep(f"{JOB}/map/{number}.{peer.address.host}", length))
        name = f"{JOB}/map/{number}.here"
        world.store.adopt_bytes(BlockRef(name, length, b""), content(name, length))
        sources.append(Source(ME.address, name, 0, length))
    came = world.fetch(sources)
    assert came == [content(source.name, source.length_bytes) for source in sources]


def test_thousand_small_sources_need_one_request_per_node(world):
    peers = [world.peer(name) for name in "ab"]
    sources = [peers[n % 2].keep(f"{JOB}/map/{n}", 10) for n in range(1000)]
    assert len(b"".join(world.fetch(sources))) == 10_000
    assert [len(peer.asked) for peer in peers] == [1, 1]


def test_fetch_without_sources_creates_no_file(world, tmp_path):
    assert world.fetch([]) == []
    assert list(tmp_path.iterdir()) == []


def test_nodes_are_fetched_concurrently_up_to_per_node_limit(world):
    peers = [world.peer(name, held=True) for name in "ab"]
    large = 10 * BYTES_MIN
    fetches = [
        world.begin(
            [peer.keep(f"{JOB}/map/{task}.{peer.address.host}", large) for peer in peers], task
        )
        for task in range(2)
    ]
    for peer in peers:
        peer.await_requests(IN_FLIGHT_MAX)
        # The limit applies to both fetches together.
        assert not peer.arrived.acquire(blocking=False)
    for peer in peers:
        peer.answer(1000)
    for fetch in fetches:
        assert [len(data) for data in fetch.end()] == [large, large]
    assert [peer.in_flight_max for peer in peers] == [IN_FLIGHT_MAX, IN_FLIGHT_MAX]


def test_in_flight_requests_do_not_exceed_thread_limit(world):
    peers = [world.peer(f"p{n}", held=True) for n in range(2 * THREADS_MAX // IN_FLIGHT_MAX)]
    fetch = world.begin([p.keep(f"{JOB}/map/{p.address.host}", 5 * BYTES_MIN) for p in peers])
    for _ in range(THREADS_MAX):
        assert any(peer.arrived.acquire(timeout=0.01) for _ in range(1000) for peer in peers)
    assert sum(peer.under_way for peer in peers) == THREADS_MAX
    assert not any(peer.arrived.acquire(blocking=False) for peer in peers)
    for peer in peers:
        peer.answer(1000)
    fetch.end()


def test_small_fetch_does_not_wait_for_large_fetch(world):
    peer = world.peer("a", held=True)
    much = world.begin([peer.keep(f"{JOB}/map/0", 40 * BYTES_MIN)], 0)
    peer.await_requests(IN_FLIGHT_MAX)
    little = world.begin([peer.keep(f"{JOB}/map/1", 10)], 1)
    world.await_waiting(peer.address, 1)
    peer.answer(1)
    peer.await_requests(1)
    assert peer.asked[IN_FLIGHT_MAX].rows[0][0] == "1"
    peer.answer(1000)
    assert len(little.end()[0]) == 10
    assert len(much.end()[0]) == 40 * BYTES_MIN


def test_lost_source_error_identifies_missing_output(world):
    peer, other = world.peer("a"), world.peer("b")
    sources = [peer.keep(f"{JOB}/map/{n}", 10) for n in range(9)] + [other.keep(f"{JOB}/map/9", 10)]
    peer.store.discard(f"{JOB}/map/5")
    with pytest.raises(LostSource, match="does not have block job/map/5") as caught:
        world.fetch(sources)
    assert caught.value.source == sources[5]


def test_truncated_source_is_reported_as_lost(world):
    source = world.peer("a").keep(f"{JOB}/map/0", 10)
    longer = Source(source.node, source.name, 4, 7)
    with pytest.raises(LostSource) as caught:
        world.fetch([longer])
    assert caught.value.source == longer


def test_missing_local_output_is_reported_as_lost(world):
    world.store.adopt_bytes(BlockRef(f"{JOB}/map/0", 3, b""), b"abc")
    for source in (Source(ME.address, f"{JOB}/map/0", 1, 3), Source(ME.address, "gone", 0, 1)):
        with pytest.raises(LostSource) as caught:
            world.fetch([source])
        assert caught.value.source == source


@pytest.mark.parametrize(
    "twist",
    [
        lambda request, reply: Ranges(reply.data[:-1]),
        lambda request, reply: Ranges(reply.data + b"x"),
        lambda request, reply: Ranges(b""),
        lambda request, reply: NoBlock("job/map/another"),
    ],
)
def test_invalid_response_raises_lost_source_with_node_address(world, twist):
    source = world.peer("a", twist=twist).keep(f"{JOB}/map/0", 10)
    with pytest.raises(LostSource, match=r"a:\d") as caught:
        world.fetch([source])
    assert caught.value.source == source
    assert isinstance(caught.value.__cause__, ProtocolError)


def test_peer_death_during_fetch_reports_its_source_as_lost(world):
    dying, living = world.peer("a", held=True), world.peer("b")
    sources = [
        peer.keep(f"{JOB}/map/{peer.address.host}", 8 * BYTES_MIN) for peer in (dying, living)
    ]
    fetch = world.begin(sources)
    dying.await_requests(IN_FLIGHT_MAX)
    dying.answer(1)
    dying.await_requests(1)
    closer = threading.Thread(target=dying.transport.close)
    closer.start()
    with pytest.raises(LostSource) as caught:
        fetch.end()
    dying.answer(1000)
    closer.join(WAIT_S)
    assert caught.value.source == sources[0]


def test_timed_out_request_is_retried_smaller_and_then_abandoned(world):
    silent = Scripted(Unreachable("no reply"))
    source = Source(Address("a", 1), f"{JOB}/map/0", 0, LARGE)
    world.links.record_response(source.node, LARGE // 2, 0.0001)
    with pytest.raises(LostSource) as caught:
        world.fetch([source], shuffling=world.shuffling_over(silent))
    assert caught.value.source == source
    assert silent.asked == [(LARGE, TIMEOUT_LARGE_S), (BYTES_MIN, TIMEOUT_S)]


def test_one_timeout_fails_all_queued_fetches_from_same_node(world):
    silence = Silence()
    world.shuffling = world.shuffling_over(silence)
    gone, other = Address("gone", 1), Address("other", 1)
    sources = [Source(gone, f"{JOB}/map/{task}", 0, 10) for task in range(4)]
    fetches = [world.begin([sources[0]])]
    assert silence.arrived.acquire(timeout=WAIT_S)
    fetches += [world.begin([sources[task]], task) for task in (1, 2)]
    world.await_waiting(gone, 2)
    elsewhere = world.begin([Source(other, f"{JOB}/map/9", 0, 10)], 9)
    assert silence.arrived.acquire(timeout=WAIT_S)
    world.seconds = 1.0
    later = world.begin([sources[3]], 3)
    world.await_waiting(gone, 3)
    silence.over[gone].release()
    for fetch, source in zip(fetches, sources, strict=False):
        with pytest.raises(LostSource, match="no reply") as lost:
            fetch.end()
        assert lost.value.source == source
    # The later fetch sends its own request, so it gets a full timeout.
    assert silence.arrived.acquire(timeout=WAIT_S)
    assert silence.asked == [gone, other, gone]
    for node, fetch in ((gone, later), (other, elsewhere)):
        silence.over[node].release()
        with pytest.raises(LostSource):
            fetch.end()


def test_fetch_over_slow_link_falls_back_to_small_requests(world):
    def answer(request):
        wanted = sum(row[2] for row in request.rows)
        if wanted > BYTES_MIN:
            raise Unreachable("no reply in time")
        return Ranges(bytes(wanted))

    slow = Scripted(answer)
    source = Source(Address("a", 1), f"{JOB}/map/0", 0, LARGE)
    world.links.record_response(source.node, LARGE // 2, 0.0001)
    [came] = world.fetch([source], shuffling=world.shuffling_over(slow))
    assert came == bytes(LARGE)
    assert [wanted for wanted, _ in slow.asked][:2] == [LARGE, BYTES_MIN]


def test_slow_response_reduces_request_size_and_concurrency(world):
    peer = world.peer("a", held=True)
    fetch = world.begin([peer.keep(f"{JOB}/map/0", 40 * BYTES_MIN)])
    peer.await_requests(IN_FLIGHT_MAX)
    world.seconds += SLOW_S + 1
    peer.answer(IN_FLIGHT_MAX)
    peer.await_requests(1)
    world.await_waiting(peer.address, IN_FLIGHT_MAX - 1)
    assert peer.asked[IN_FLIGHT_MAX].rows[0][2] == BYTES_MIN
    peer.answer(1000)
    fetch.end()


def test_fetch_from_new_node_starts_with_one_small_request(world):
    peer = Peer(world.network, "unknown", held=True)
    fetch = world.begin([peer.keep(f"{JOB}/map/0", 40 * BYTES_MIN)])
    peer.await_requests(1)
    world.await_waiting(peer.address, IN_FLIGHT_MAX - 1)
    assert peer.asked[0].rows[0][2] == BYTES_MIN
    peer.answer(1)
    # A fast response increases both the concurrency and the request size.
    peer.await_requests(2)
    assert peer.asked[1].rows[0][2] == 2 * BYTES_MIN
    peer.answer(1000)
    fetch.end()
    peer.transport.close()


@pytest.mark.parametrize("error", [NotListening("gone"), Refused("no"), ProtocolError("what?")])
def test_permanent_error_is_not_retried(world, error):
    peer = Scripted(error)
    source = Source(Address("a", 1), f"{JOB}/map/0", 0, LARGE)
    with pytest.raises(LostSource) as caught:
        world.fetch([source], shuffling=world.shuffling_over(peer))
    assert caught.value.__cause__ is error
    assert len(peer.asked) == 1


def test_local_write_error_is_raised_immediately(world, tmp_path):
    peer = world.peer("a", held=True)
    fetch = world.begin([peer.keep(f"{JOB}/map/0", 10)])
    peer.await_requests(1)
    (tmp_path / "0" / "sources").unlink()
    peer.answer(1)
    with pytest.raises(FileNotFoundError):
        fetch.end()


def test_lost_source_aborts_remaining_requests_of_fetch(world):
    silent, other = world.peer("a", held=True), world.peer("b")
    lost = Source(other.address, f"{JOB}/map/1", 0, 5)
    fetch = world.begin([silent.keep(f"{JOB}/map/0", 20 * BYTES_MIN), lost])
    with pytest.raises(LostSource) as caught:
        # The fetch fails without waiting for its in-flight requests.
        fetch.end()
    assert caught.value.source == lost
    silent.answer(1000)
    world.links.close()
    # The peer received only the requests that were already in flight.
    assert len(silent.asked) <= IN_FLIGHT_MAX


def test_stopping_attempt_cancels_only_its_own_fetch(world):
    peer = world.peer("a", held=True)
    stopped = world.begin([peer.keep(f"{JOB}/map/0", 20 * BYTES_MIN)], 0)
    peer.await_requests(IN_FLIGHT_MAX)
    going_on = world.begin([peer.keep(f"{JOB}/map/1", 10)], 1)
    world.await_waiting(peer.address, 1)
    world.shuffling.stop(lambda attempt: attempt.task == 0)
    with pytest.raises(Refused, match="was cancelled"):
        stopped.end()
    peer.answer(1000)
    assert going_on.end() == [content(f"{JOB}/map/1", 10)]
    assert len(peer.asked) == IN_FLIGHT_MAX + 1


def test_forget_job_cancels_only_fetches_of_that_job(world, tmp_path):
    fetcher = NodeInputFetcher(None, None, None, world.links, tmp_path, world._wants, lambda: 0.0)
    fetcher._shuffle = world.shuffling
    peer = world.peer("a", held=True)
    fetch = world.begin([peer.keep(f"{JOB}/map/0", 20 * BYTES_MIN)])
    peer.await_requests(IN_FLIGHT_MAX)
    fetcher.forget_job("another")
    peer.answer(1)
    peer.await_requests(1)
    fetcher.forget_job(JOB)
    with pytest.raises(Refused, match="was cancelled"):
        fetch.end()


def test_closed_fetcher_rejects_new_fetches(world, tmp_path):
    fetcher = NodeInputFetcher(None, None, None, world.links, tmp_path, world._wants, lambda: 0.0)
    fetcher._shuffle = world.shuffling
    fetcher.close()
    with pytest.raises(Refused):
        world.fetch([world.peer("a").keep(f"{JOB}/map/0", 10)])


def test_cancelled_attempt_sends_no_requests(world):
    peer = world.peer("a")
    world.unwanted.add(order_of([]).attempt)
    with pytest.raises(Refused, match="was cancelled"):
        world.fetch([peer.keep(f"{JOB}/map/0", 10)])
    assert peer.asked == []


def test_close_aborts_running_fetches_and_leaks_no_threads(world):
    peer = world.peer("a", held=True)
    fetches = [
        world.begin([peer.keep(f"{JOB}/map/{task}", 20 * BYTES_MIN)], task) for task in range(3)
    ]
    peer.await_requests(IN_FLIGHT_MAX)
    world.shuffling.close()
    for fetch in fetches:
        with pytest.raises(Refused):
            fetch.end()
    world.transport.close()
    world.links.close()
    assert not [t for t in threading.enumerate() if t.name.startswith("map-reduce-links")]
    with pytest.raises(Refused):
        world.fetch([peer.keep(f"{JOB}/map/9", 10)])
    assert len(peer.asked) == IN_FLIGHT_MAX


def test_read_ranges_concatenates_ranges_in_request_order():
    store = MemoryBlockStore()
    for name in ("job/map/0", "job/map/1"):
        store.adopt_bytes(BlockRef(name, 100, b""), content(name, 100))
    rows = (("1", 90, 10), ("0", 0, 0), ("0", 5, 20))
    zero, one = content("job/map/0", 100), content("job/map/1", 100)
    assert read_ranges(store, GetRanges("job/map/", rows)) == Ranges(one[90:] + zero[5:25])
    assert read_ranges(store, GetRanges("job/map/", ())) == Ranges(b"")
    missing = GetRanges("job/map/", (("0", 0, 1), ("2", 0, 1)))
    assert read_ranges(store, missing) == NoBlock("job/map/2")
    assert read_ranges(store, GetRanges("", (("job/map/0", 91, 10),))) == NoBlock("job/map/0")


def test_side_input_cleanup_tolerates_concurrent_job_deletion(tmp_path, monkeypatch):
    fetcher = NodeInputFetcher(None, None, None, None, tmp_path, None, lambda: 0.0)
    (folder := fetcher._job_folder("job")).mkdir(parents=True)
    scandir = os.scandir

    def scan_too_late(path):
        folder.rmdir()
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scan_too_late)
        fetcher.forget_stages("job", [1], [1])
    assert not folder.exists()


def test_concurrent_attempts_fetch_side_input_once(tmp_path, monkeypatch):
    fetched = []
    fetcher = NodeInputFetcher(None, None, None, None, tmp_path, None, lambda: 0.0)
    side = SideInput(1, BlockRef(f"{JOB}/parts/1.1", 0, b""))
    together = threading.Barrier(4)

    def list_pieces(side):
        fetched.append(side)
        take_time(0.05)
        return [b"small ", b"side"]

    def fetch(task):
        together.wait()
        return fetcher._fetch_side_input(order_of([], task), side).read_bytes()

    monkeypatch.setattr(fetcher, "_list_chunks", list_pieces)
    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(fetch, range(4))] == [b"small side"] * 4
    assert fetched == [side]
