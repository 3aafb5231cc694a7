"""Loops on rings whose nodes are killed, paused or disconnected."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import eventually, take_time

from map_reduce.client.loops import driver, node_links
from map_reduce.dht.transport import wire
from map_reduce.errors import JobCancelledError, Unreachable
from map_reduce.session.uploads import Uploads
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

ITEMS = 60
MODEL_BYTES = 3 << 20


@pytest.fixture(scope="module")
def cluster():
    """A shared ring of three nodes. The last test that uses this fixture kills a node."""
    with ChaosCluster(3) as ring:
        yield ring


@pytest.mark.slow
def test_small_job_gets_slots_while_infinite_loop_runs(cluster, gate):
    path, got = gate.path, []
    items = itertools.takewhile(lambda _: not path.exists(), itertools.count())
    with cluster.server() as server:
        results = server.map(lambda n: take_time(0.01) or n, items)
        got += itertools.islice(results, 30)
        job = server.startup([0], lambda *_: [(path.touch(), 1)], lambda _, ones: sum(ones))
        got += results
        assert job.result() == {None: 1}
        job.release()
    assert got == [*range(len(got))]


@pytest.mark.parametrize("limits", [{}, {"concurrency": 3}], ids=str)
def test_loop_survives_temporary_loss_of_all_responses(cluster, monkeypatch, limits):
    is_lost, losses = threading.Event(), []
    with cluster.server() as server:
        peers = server._session.peers
        send = type(peers).send

        def lose_answer(self, *arguments):
            reply = send(self, *arguments)
            if is_lost.is_set():
                losses.append(reply)
                raise Unreachable("the network is gone")
            return reply

        monkeypatch.setattr(type(peers), "send", lose_answer)
        monkeypatch.setattr(node_links, "RETRY_S", 0.02)
        results = server.map(lambda n: [n] * 30_000, range(ITEMS), **limits)
        got = [next(results)]
        is_lost.set()
        eventually(lambda: len(losses) > 10)
        is_lost.clear()
        assert [*got, *results] == [[n] * 30_000 for n in range(ITEMS)]


def test_idle_executor_stays_usable_after_job_cancel(cluster):
    with cluster.server() as server, server.executor() as pool:
        assert pool.submit(abs, -1).result(30) == 1
        [job] = eventually(lambda: [job for job in server.jobs() if job.phase == "map"])
        server.attach(job.id).cancel()
        # Wait until the script has noticed the cancellation.
        eventually(lambda: not server._session.loops)
        assert list(pool.map(abs, range(-9, 0), timeout=30)) == [*range(9, 0, -1)]


def test_another_client_can_cancel_a_loop(cluster):
    with cluster.server() as server, cluster.server() as other:
        results = server.map(abs, itertools.count())
        next(results)
        [job] = eventually(lambda: [job for job in other.jobs() if job.phase == "map"])
        other.attach(job.id).cancel()
        with pytest.raises(JobCancelledError):
            list(results)


def test_unexpected_error_in_node_connection_is_raised_by_loop(cluster, monkeypatch):
    def run_out_of_memory(*_):
        raise MemoryError

    monkeypatch.setattr(node_links.RemoteLink, "_download_results", run_out_of_memory)
    with cluster.server() as server, pytest.raises(MemoryError):
        list(server.map(abs, range(9)))


@pytest.fixture
def sent(monkeypatch):
    """The sizes of the messages that the script sends."""
    sizes, encode = [], wire._encode

    def record(*arguments):
        sizes.append(len(data := encode(*arguments)))
        return data

    monkeypatch.setattr(wire, "_encode", record)
    return sizes


def test_large_model_is_uploaded_once_until_it_changes(cluster, sent):
    model = pytest.importorskip("numpy").ones(MODEL_BYTES, "u1")

    def predict(weights, number):
        take_time(0.02)
        return int(weights[number])

    with cluster.server() as server:
        assert sum(server.map(lambda n: predict(model, n), range(12))) == 12
        assert sum(server.map(lambda n: -predict(model, n), range(12), concurrency=6)) == -12
        with server.executor() as pool:
            assert pool.submit(predict, model, 0).result() == 1
            assert 1 < sum(sent) / MODEL_BYTES < 1.5
            model[0] = 7
            assert pool.submit(predict, model, 0).result() == 7


@pytest.mark.parametrize("kept", [None, "freed"])
def test_model_is_sent_directly_if_nodes_do_not_cache_it(cluster, monkeypatch, kept):
    model = b"m" * MODEL_BYTES
    monkeypatch.setattr(Uploads, "make_upload_callback", lambda *_, **__: lambda member: kept)
    with cluster.server() as server:
        assert [*server.map(lambda byte: model.count(byte), [b"m", b"n"])] == [MODEL_BYTES, 0]


def check_each_result_comes_once(cluster, gate, disturb):
    """Run three concurrent loops with a fault halfway. Each result must arrive exactly once."""
    wait, folder = gate.waiter(), gate.path.parent
    model = bytes(MODEL_BYTES)

    def work(number):
        if number >= ITEMS // 2:
            (folder / "middle").touch()
            wait()
        return number + model[number]

    with cluster.server() as server, server.executor() as pool, ThreadPoolExecutor(3) as threads:
        loops = [
            server.map(work, range(ITEMS), ordered=False),
            server.map(work, range(ITEMS), ordered=False, concurrency=6),
            pool.map(work, range(ITEMS)),
        ]
        readers = [threads.submit(list, loop) for loop in loops]
        try:
            eventually(lambda: (folder / "middle").exists() and len(server.jobs()) >= 3)
            disturb(readers)
        finally:
            gate.open()
            cluster.resume()
        assert [sorted(reader.result()) for reader in readers] == [[*range(ITEMS)]] * 3


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the timeouts, so that the script abandons an unresponsive node after about 2 s."""
    monkeypatch.setattr(node_links, "TIMEOUT_S_MIN", 1.0)
    monkeypatch.setattr(node_links, "HOLD_S", 0.2)
    monkeypatch.setattr(driver, "UNRESPONSIVE_ROUNDS_MAX", 0)


def test_each_result_is_yielded_once_if_nodes_are_killed_and_paused(
    cluster, gate, impatient, monkeypatch
):
    lost, lose = set(), driver.LoopDriver._drop_link
    monkeypatch.setattr(
        driver.LoopDriver,
        "_drop_link",
        lambda self, link, why: lost.add(link.member.address) or lose(self, link, why),
    )

    def disturb(_):
        _, stopped, killed = cluster.nodes
        cluster.pause(stopped)
        eventually(lambda: stopped.address in lost)
        cluster.resume()
        cluster.kill(killed)

    check_each_result_comes_once(cluster, gate, disturb)


@pytest.mark.slow
def test_loops_on_five_nodes_finish_while_one_node_is_still_paused(gate):
    def disturb(readers):
        cluster.kill(cluster.nodes[1])
        cluster.pause(cluster.nodes[2])
        cluster.pause(cluster.nodes[3], for_s=2)
        gate.open()
        eventually(lambda: all(reader.done() for reader in readers))

    with ChaosCluster(5) as cluster:
        check_each_result_comes_once(cluster, gate, disturb)
