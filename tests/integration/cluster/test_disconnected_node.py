"""Items are reassigned if a node cannot reach a service, and dead URLs cause no extra calls."""

import os
from collections import Counter

import pytest

from map_reduce import Retry
from map_reduce.errors import MapReduceWarning
from map_reduce.messages.calls import INITIAL_ERRORS_MAX
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.slow

# This is enough for two tasks.
ITEMS = range(48)
RETRY = Retry(3, backoff_s=0.01)


def make_proxied_fetch():
    def fetch(number):
        if "PROXY_IS_DOWN" in os.environ:
            raise ConnectionRefusedError
        # Calls must be slow enough for both nodes to get items.
        sum(range(2_000_000))
        return number

    return fetch


@pytest.fixture(scope="module")
def server():
    with ChaosCluster(1) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PROXY_IS_DOWN", "1")
            cluster.add_all(1)
        cluster.await_whole()
        with cluster.server() as server:
            yield server


@pytest.fixture(params=["loop", "pipeline"])
def run(request, server):
    def run(function, **limits):
        if request.param == "loop":
            return list(server.map(function, ITEMS, default=None, **limits))
        return server.read(ITEMS).map(function, default=None, **limits).collect()

    return run


@pytest.mark.parametrize("concurrency", [None, 4])
def test_items_of_disconnected_node_move_with_one_warning(run, concurrency):
    fetch = make_proxied_fetch()
    with pytest.warns(MapReduceWarning, match=r"node \S+ cannot reach a service") as caught:
        assert run(fetch, retry=RETRY, concurrency=concurrency) == [*ITEMS]
    assert len(caught) == 1


def test_loop_without_call_limits_avoids_disconnected_node(server):
    with pytest.warns(MapReduceWarning, match="cannot reach a service"):
        assert list(server.map(make_proxied_fetch(), ITEMS, default=None)) == [*ITEMS]


def test_serial_calls_keep_their_order_after_connection_errors(run, tmp_path):
    log = tmp_path / "calls"

    def fetch(number):
        with log.open("a") as file:
            file.write(f"{number}\n")
        if number == 0:
            raise ConnectionRefusedError

    with pytest.warns(MapReduceWarning, match="default"):
        run(fetch, retry=RETRY, concurrency=1)
    assert [*map(int, log.read_text().split())] == [0, 0, *ITEMS]


@pytest.mark.parametrize(
    "limits",
    [{"concurrency": 4}, {"concurrency": 4, "calls_max": len(ITEMS)}, {"rate": "200/s"}],
    ids="-".join,
)
def test_step_without_retry_leaves_disconnected_node_after_its_first_items(run, limits):
    with pytest.warns(MapReduceWarning, match="default|cannot reach a service") as caught:
        results = run(make_proxied_fetch(), **limits)
    assert results.count(None) <= 2 * INITIAL_ERRORS_MAX + 4
    assert any("add retry=3" in str(warning.message) for warning in caught)


@pytest.mark.parametrize("concurrency", [2, 8])
def test_streamed_task_that_moves_yields_each_item_once(server, concurrency):
    pipeline = server.read(ITEMS).map(make_proxied_fetch(), default=None, concurrency=concurrency)
    with pytest.warns(MapReduceWarning, match="default|cannot reach a service"):
        results = list(pipeline)
    assert all(result in (None, item) for item, result in zip(ITEMS, results, strict=True))
    assert results.count(None) <= 2 * INITIAL_ERRORS_MAX + concurrency


def test_moved_item_gets_no_additional_retries_after_another_error(run, tmp_path):
    log = tmp_path / "calls"

    def fetch(number):
        if number != ITEMS[-1]:
            return number
        with log.open("a") as file:
            file.write("x")
        raise ConnectionRefusedError if len(log.read_text()) < 3 else TimeoutError

    with pytest.warns(MapReduceWarning, match="default"):
        assert run(fetch, retry=RETRY) == [*ITEMS[:-1], None]
    assert log.read_text() == "xxx"


@pytest.mark.parametrize(
    "dead",
    [ITEMS, range(5, 40, 17), [0, 1, 2, *range(42, 48)], range(20)],
    ids=["all", "some", "adjacent", "first"],
)
@pytest.mark.parametrize(
    ("calls", "limits"), [(3, {"retry": RETRY}), (1, {"concurrency": 4})], ids=["retry", "once"]
)
@pytest.mark.parametrize("has_budget", [False, True])
def test_dead_address_gets_no_additional_calls(run, tmp_path, dead, calls, limits, has_budget):
    log = tmp_path / "calls"

    def fetch(number):
        with log.open("a") as file:
            file.write(f"{number}\n")
        if number in dead:
            raise ConnectionRefusedError
        return number

    expected = Counter({str(number): calls if number in dead else 1 for number in ITEMS})
    with pytest.warns(MapReduceWarning, match="default|cannot reach a service"):
        results = run(fetch, calls_max=expected.total() if has_budget else None, **limits)
    assert results == [None if number in dead else number for number in ITEMS]
    assert Counter(log.read_text().split()) == expected
