"""A watch notices a rollback, and then leaves the thread as it has found it."""

import sys

import pytest

from map_reduce.execution.diagnostics import rollback_watch
from map_reduce.execution.diagnostics.rollback_watch import RollbackWatch


class Connection:
    is_aborted = True

    def is_usable(self):
        return not self.is_aborted

    def execute(self):
        return None

    def rollback(self):
        self.is_aborted = False


@pytest.fixture(autouse=True)
def _restore_profile_function():
    yield
    sys.setprofile(None)


def test_rollback_is_reported_once_all_connections_are_usable():
    first, second = Connection(), Connection()
    reports = []
    RollbackWatch([first.is_usable, second.is_usable], lambda: reports.append(1))
    first.rollback()
    second.execute()
    assert not reports
    second.rollback()
    second.execute()
    assert reports == [1]
    assert sys.getprofile() is None


def test_watch_stops_after_its_maximum_number_of_events(monkeypatch):
    monkeypatch.setattr(rollback_watch, "EVENTS_MAX", 10)
    connection = Connection()
    RollbackWatch([connection.is_usable], bool)
    for _ in range(10):
        connection.execute()
    assert sys.getprofile() is None


def test_running_profiler_is_kept():
    def profile(*_):
        return None

    sys.setprofile(profile)
    RollbackWatch([Connection().is_usable], bool).stop()
    assert sys.getprofile() is profile
