"""Items move away from a node that cannot connect, and dead addresses cost no additional calls."""

import os
from collections import Counter

import pytest

from map_reduce import Retry
from map_reduce.errors import MapReduceWarning
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.slow

ITEMS = range(40)
RETRY = Retry(3, backoff_s=0.01)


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


@pytest.mark.parametrize(
    "limits",
    [{"concurrency": 4}, {}, {"retry": RETRY}, {"retry": RETRY, "concurrency": 4}],
    ids="-".join,
)
def test_items_of_disconnected_node_move_with_one_warning(run, limits):
    def fetch(number):
        if "PROXY_IS_DOWN" in os.environ:
            raise ConnectionRefusedError
        # Calls must be slow enough for both nodes to get items.
        sum(range(2_000_000))
        return number

    with pytest.warns(MapReduceWarning, match=r"node \S+ cannot reach a service") as caught:
        assert run(fetch, **limits) == [*ITEMS]
    assert len(caught) == 1


@pytest.mark.parametrize("dead", [ITEMS, range(5, 40, 17)], ids=["all", "some"])
@pytest.mark.parametrize(
    ("calls", "limits"), [(3, {"retry": RETRY}), (1, {"concurrency": 4})], ids=["retry", "once"]
)
def test_dead_address_gets_no_additional_calls(run, tmp_path, dead, calls, limits):
    log = tmp_path / "calls"

    def fetch(number):
        with log.open("a") as file:
            file.write(f"{number}\n")
        if number in dead:
            raise ConnectionRefusedError
        return number

    expected = Counter({str(number): calls if number in dead else 1 for number in ITEMS})
    with pytest.warns(MapReduceWarning, match="default"):
        results = run(fetch, calls_max=expected.total(), **limits)
    assert results == [None if number in dead else number for number in ITEMS]
    assert Counter(log.read_text().split()) == expected
