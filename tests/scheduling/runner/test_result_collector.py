"""A node stores the results of many attempts in one file, and loses none of them."""

from functools import partial
from types import SimpleNamespace

import pytest

from map_reduce.cache.call_results.file_format import AnswerRow
from map_reduce.cache.call_results.files import list_files
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.messages.entry_names import ResultFileName
from map_reduce.scheduling.runner import result_collector
from map_reduce.scheduling.runner.result_collector import COLLECTED_BYTES_MAX, ResultCollector

KEY, OTHER_KEY = "a" * 32, "b" * 32


class Node:
    """A collector whose clock and background threads the test controls."""

    def __init__(self, folder):
        self.now_s = 0.0
        self._background = []
        self._store = FolderStore(folder / "cache", 100)
        driver = SimpleNamespace(start=lambda group, steps: self._background.append(steps))
        open_writer = partial(
            CallResultWriter, self._store, owner=EntryOwner("job", ""), scratch=folder
        )
        self.collector = ResultCollector(driver, open_writer, is_collecting=True)

    def add(self, number, key=KEY, size_bytes=100):
        row = AnswerRow(bytes([number]) * 16, b"run", number, b"result", (), False, 0)
        self.collector.add(key, (), [row], size_bytes)

    def count_rows_by_file(self, key=KEY):
        while self._background:
            list(self._background.pop())
        return sorted(ResultFileName.parse(one.name).rows for one in list_files(self._store, key))


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(result_collector, "time", SimpleNamespace(monotonic=lambda: node.now_s))
    return node


def test_each_function_gets_one_file_a_second_after_the_first_result(node):
    node.add(1)
    node.now_s = 0.9
    node.add(2)
    node.add(3, OTHER_KEY)
    node.collector.store_if_due()
    assert node.count_rows_by_file() == []
    node.now_s = 1.0
    node.collector.store_if_due()
    assert (node.count_rows_by_file(), node.count_rows_by_file(OTHER_KEY)) == ([2], [1])


def test_large_results_are_stored_immediately(node):
    for number in range(3):
        node.add(number, size_bytes=COLLECTED_BYTES_MAX // 2)
    assert node.count_rows_by_file() == [2]


def test_ending_job_stores_collected_and_late_results(node):
    node.add(1)
    node.add(2)
    node.collector.stop_collecting()
    assert not node.collector.wait(0)
    assert node.count_rows_by_file() == [2]
    node.add(3)
    assert node.collector.wait(0)
    assert node.count_rows_by_file() == [1, 2]


def test_close_stores_the_remaining_results(node):
    node.add(1)
    node.collector.close()
    assert node.count_rows_by_file() == [1]
