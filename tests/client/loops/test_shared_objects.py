"""``multiprocessing`` manager proxies work locally. Other shared objects fail with a hint."""

import gc
import multiprocessing
import os
import pickle
import queue
import signal
from itertools import repeat
from multiprocessing.managers import SyncManager
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace

import pytest

from map_reduce.errors import MapReduceError
from map_reduce.job import Job, Options
from map_reduce.pickling import managers
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.items import pickle_items

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

KEY = b"the key of another manager"

ADVICE = "Workers share no objects.*return the results"


@pytest.fixture(scope="module", autouse=True)
def collect_proxies():
    """Close manager connections by collecting proxies that tracebacks hold in reference cycles."""
    yield
    gc.collect()


@pytest.fixture(scope="module")
def manager():
    with multiprocessing.get_context("fork").Manager() as started:
        yield started


@pytest.fixture(scope="module")
def other_manager():
    with SyncManager(authkey=KEY, ctx=multiprocessing.get_context("fork")) as started:
        yield started


def check_refused(server, shared, use, words):
    with pytest.raises(MapReduceError, match=f"{words}.*{ADVICE}"):
        list(server.map(use, [shared]))
    with pytest.raises(MapReduceError, match=f"{words}.*{ADVICE}"):
        list(server.map(lambda _: use(shared), [0]))


@pytest.mark.long
def test_manager_proxies_work_in_workers(server, manager):
    progress, lock, total = manager.Queue(), manager.Lock(), manager.Value("i", 0)
    done, names, nested = manager.Event(), manager.Namespace(), manager.dict(seen=manager.list())

    def work(number):
        with lock:
            total.value += number
        progress.put(number)
        nested["seen"].append(number)
        names.state = "begun"
        done.set()

    list(server.map(work, [1, 2, 3]))
    assert sorted(progress.get() for _ in range(3)) == sorted(nested["seen"]) == [1, 2, 3]
    assert (total.value, names.state, done.is_set()) == (6, "begun", True)


@pytest.mark.long
def test_manager_with_custom_authkey_works_in_every_api(server, other_manager):
    found = other_manager.list()
    list(server.map(lambda to, n: to.append(n), repeat(found), [1, 2]))
    server.read([3]).map(lambda n: found.append(n)).collect()
    server.startup([found], lambda _, to: [(0, to.append(4))], lambda key, _: key).result(60)
    with server.executor() as pool:
        pool.submit(found.append, 5).result(60)
        assert pool.submit(sum, other_manager.list([1, 2])).result(60) == 3
        pool.submit(lambda same: same, found).result(60).append(6)
    assert sorted(found) == [1, 2, 3, 4, 5, 6]


@pytest.mark.long
def test_managed_object_survives_killed_worker(server, manager):
    found = manager.list()

    def die_once(number):
        found.append(number)
        if len(found) == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    list(server.map(die_once, [7]))
    assert list(found) == [7, 7]


def test_pickles_do_not_contain_manager_authkey(other_manager):
    found = other_manager.list([1])
    items = pickle_items([found])
    assert KEY not in items + pickle_functions(Job(lambda *_: found, max), private=True)
    assert list(pickle.loads(items)[0]) == [1]


@pytest.mark.long
def test_manager_proxy_is_rejected_on_another_machine(server, other_manager, monkeypatch):
    stamp = managers.get_file_identity
    monkeypatch.setattr(managers, "_key_files", {})
    monkeypatch.setattr(managers, "get_file_identity", lambda path: (*stamp(path)[:2], "elsewhere"))
    check_refused(server, other_manager.list(), len, "multiprocessing.Manager")


@pytest.mark.parametrize(
    ("kind", "arguments"), [("Lock", ()), ("SimpleQueue", ()), ("Value", "i"), ("Array", ("i", 2))]
)
def test_multiprocessing_locks_queues_and_values_are_rejected(server, kind, arguments):
    shared = getattr(multiprocessing.get_context("fork"), kind)(*arguments)
    check_refused(server, shared, repr, r"multiprocessing\.[\w.]+\)?, which cannot be pickled")


def test_thread_pool_object_is_rejected(server):
    with ThreadPool(1) as pool:
        check_refused(server, pool, repr, "ThreadPool")
    pool.join()


def test_queue_queue_as_item_is_rejected_with_hint(server):
    with pytest.raises(MapReduceError, match=f"item 0.*{ADVICE}"):
        list(server.map(repr, [queue.Queue()]))


@pytest.mark.long
def test_pipe_connection_raises_only_if_worker_uses_it(server):
    here, there = multiprocessing.Pipe()
    with here, there:
        check_refused(server, there, lambda end: end.fileno(), "a multiprocessing connection")
        settings = SimpleNamespace(end=there, factor=2)
        assert list(server.map(lambda n: n * settings.factor, [3])) == [6]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:a run with the cache uses")
def test_cache_notices_changed_contents_of_manager_object(server, manager):
    rates = manager.dict()
    for rate in (1, 2):
        rates["eur"] = rate
        results = server.map(lambda name: rates[name], ["eur"], options=Options(cache=True))
        assert [*results] == [rate]
