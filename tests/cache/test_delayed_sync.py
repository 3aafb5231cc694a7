"""New cache entries are synced to disk in batches. The tests fire the timers themselves."""

import threading
from types import SimpleNamespace

import pytest

from map_reduce.cache import delayed_sync


@pytest.fixture
def system(monkeypatch):
    # The timer of an earlier test's cache would call the fakes too.
    while timers := [one for one in threading.enumerate() if one.name == "map-reduce-cache-sync"]:
        timers[0].join()
    system = SimpleNamespace(timers=[], synced=[], can_start=True, during_sync=lambda: None)

    def make_timer(delay_s, function):
        def start():
            if not system.can_start:
                raise RuntimeError("can't start new thread")
            assert timer.daemon
            system.timers.append(function)

        timer = SimpleNamespace(start=start)
        return timer

    def sync_path(path):
        system.during_sync()
        system.synced.append(path)

    fake_threading = SimpleNamespace(Lock=threading.Lock, Timer=make_timer)
    monkeypatch.setattr(delayed_sync, "threading", fake_threading)
    monkeypatch.setattr(delayed_sync, "sync_path", sync_path)
    return system


def test_each_batch_has_one_timer_and_syncs_each_path_once(system):
    sync = delayed_sync.DelayedSync()
    for first, second in ("ab", "cd"):
        sync.add(first, "folder")
        sync.add(second, "folder")
        system.timers.pop()()
        assert (system.synced, system.timers) == ([first, "folder", second], [])
        system.synced.clear()


def test_path_added_during_sync_is_synced_with_next_batch(system):
    sync = delayed_sync.DelayedSync()
    sync.add("early")
    system.during_sync = lambda: system.synced or sync.add("late")
    system.timers.pop()()
    assert (system.synced, len(system.timers)) == (["early"], 1)
    system.timers.pop()()
    assert (system.synced, system.timers) == (["early", "late"], [])


def test_next_add_starts_timer_if_thread_could_not_start(system):
    sync = delayed_sync.DelayedSync()
    system.can_start = False
    sync.add("a")
    system.can_start = True
    sync.add("b")
    system.timers.pop()()
    assert system.synced == ["a", "b"]
