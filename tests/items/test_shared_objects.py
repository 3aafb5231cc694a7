"""The objects that ``multiprocessing`` shares get an error that says what to do."""

import multiprocessing
import queue
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace

import pytest

from map_reduce.errors import MapReduceError

ADVICE = "Workers share no objects.*return the results"


@pytest.fixture(scope="module")
def manager():
    with multiprocessing.get_context("fork").Manager() as started:
        yield started


def check_refused(server, shared, use, words):
    with pytest.raises(MapReduceError, match=f"{words}.*{ADVICE}"):
        list(server.map(use, [shared]))
    with pytest.raises(MapReduceError, match=f"{words}.*{ADVICE}"):
        list(server.map(lambda _: use(shared), [0]))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_list_of_a_manager(server, manager):
    check_refused(server, manager.list(), lambda found: found.append(1), "multiprocessing.Manager")


@pytest.mark.parametrize(
    ("kind", "arguments"), [("Lock", ()), ("SimpleQueue", ()), ("Value", "i"), ("Array", ("i", 2))]
)
def test_locks_queues_and_shared_values(server, kind, arguments):
    shared = getattr(multiprocessing.get_context("fork"), kind)(*arguments)
    check_refused(server, shared, repr, r"multiprocessing\.[\w.]+\)?, which cannot be pickled")


def test_a_pool(server):
    with ThreadPool(1) as pool:
        check_refused(server, pool, repr, "ThreadPool")
    pool.join()


def test_a_queue_of_threads_as_an_item(server):
    with pytest.raises(MapReduceError, match=f"item 0.*{ADVICE}"):
        list(server.map(repr, [queue.Queue()]))


def test_a_connection_fails_only_if_it_is_used(server):
    here, there = multiprocessing.Pipe()
    with here, there:
        check_refused(server, there, lambda end: end.fileno(), "a connection of multiprocessing")
        settings = SimpleNamespace(end=there, factor=2)
        assert list(server.map(lambda n: n * settings.factor, [3])) == [6]
