"""Starting, reusing and retiring idle workers, in virtual time."""

import threading

import pytest
from simulated_workers import World

from map_reduce.workers.frames import CLEAN_UP_S_MAX
from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool import idle
from map_reduce.workers.pool.idle import IdleWorkers

A, B, C = (JobKey(name, b"") for name in "abc")


@pytest.fixture
def world(monkeypatch, tmp_path):
    return World(monkeypatch, tmp_path)


def create(world, slots=4, spares=0, **options):
    workers = IdleWorkers(world, threading.Lock(), slots=slots, spares=spares, **options)
    world.run_background()
    return workers


def add_idle(workers, *jobs):
    started = [workers.start(job, can_reuse=False) for job in jobs]
    for worker in started:
        workers.release(worker)
    return started


def reaped(workers):
    return [worker.is_reaped for worker in workers]


def spares(world):
    return [worker for worker in world.live if worker.job is None]


def test_idle_limit_depends_on_slots_and_file_limit(world, monkeypatch):
    raised = []
    monkeypatch.setattr(idle, "raise_open_files_limit", raised.append)
    for slots, files, expected in [(2, 10**6, 96), (20, 10**6, 160), (2, 200, 10), (20, 200, 20)]:
        monkeypatch.setattr(idle, "open_files_limits", lambda files=files: (files, 10**7))
        assert idle.idle_processes_max(slots) == expected
    assert raised[0] == 320


def test_job_reuses_its_most_recent_live_worker(world):
    workers = create(world)
    first, second, dead, other = add_idle(workers, A, A, A, B)
    dead.closed = True
    assert workers.take(A, can_reuse=False) is None
    assert workers.take(A._replace(functions=b"other")) is None
    assert [workers.take(A) for _ in range(3)] == [second, first, None]
    world.run_background()
    assert reaped([first, second, dead, other]) == [False, False, True, False]


def test_new_worker_gets_lowest_free_number(world):
    workers = create(world)
    started = [workers.start(A) for _ in range(3)]
    workers.discard(started[1])
    started.append(workers.start(B))
    world.run_background()
    started.append(workers.start(B))
    assert [worker.number for worker in started] == [1, 2, 3, 4, 2]
    assert {worker.threads for worker in started} == {3}


def test_oldest_usable_spare_is_taken(world):
    workers = create(world, spares=5)
    slow, stale, dead, failed, good = world.workers
    slow.is_slow = stale.is_stale = dead.closed = failed.closed = True
    failed.ready = False
    assert [workers.take(A) for _ in range(3)] == [failed, good, None]
    world.run_background()
    assert reaped([slow, stale, dead]) == [False, True, True]


def test_limited_and_preloaded_jobs_do_not_take_spares(world):
    workers = create(world, spares=1, gpus=["0"])
    world.preloaded = {b"numpy"}
    jobs = A._replace(workers_max=1), B._replace(gpus=1), C._replace(imports=b"numpy")
    assert [workers.take(job) for job in jobs] == [None] * 3
    assert [workers.start(job).imports for job in jobs] == [None, None, b"numpy"]
    assert workers.start(C).is_spare


def test_spare_is_replaced_after_delay_except_in_burst(world):
    workers = create(world, spares=1)
    workers.take(A)
    world.run_background(0.9 * idle.REFILL_DELAY_S)
    assert not spares(world)
    world.run_background(0.2 * idle.REFILL_DELAY_S)
    assert len(spares(world)) == 1
    workers.take(B)
    world.run_background(0.001)
    assert len(spares(world)) == 2


@pytest.mark.parametrize(
    ("slots", "is_slow", "count"), [(2, False, 0), (2, True, 2), (1, False, 1)]
)
def test_only_forks_are_postponed_while_several_slots_are_busy(world, slots, is_slow, count):
    world.is_slow = is_slow
    workers = create(world, slots)
    busy = [workers.start(A) for _ in range(slots)]
    world.run_background(1)
    assert len(spares(world)) == count
    workers.release(busy[0])
    world.run_background(0.9 * idle.REFILL_DELAY_S)
    assert len(spares(world)) == count
    world.run_background(0.2 * idle.REFILL_DELAY_S)
    assert len(spares(world)) == slots


@pytest.mark.parametrize(("is_slow", "count"), [(False, idle.FORKED_SPARES_MAX), (True, 4)])
def test_expected_spares_start_immediately_and_can_be_renewed(world, is_slow, count):
    world.is_slow = is_slow
    workers = create(world)
    workers.expect(4)
    world.run_background()
    old = spares(world)
    workers.renew_spares()
    world.run_background()
    assert reaped(old) == [True] * count
    assert len(spares(world)) == count


def test_spares_are_skipped_if_start_fails_or_busy_node_lacks_memory(world):
    world.start_failures = 1
    workers = create(world, spares=1)
    assert not world.workers
    world.workers_that_fit = 0
    workers.expect(1)
    world.run_background()
    assert workers.start(A).is_spare
    world.run_background(1)
    assert len(world.workers) == 1


def test_worker_with_values_has_longer_idle_timeout(world):
    workers = create(world, holding_idle_s_max=90)
    holding, plain = add_idle(workers, A, B)
    holding.holds_values = True
    for seconds, expected in [(59.9, [0, 0]), (0.2, [0, 1]), (29.8, [0, 1]), (0.2, [1, 1])]:
        world.run_background(seconds)
        assert reaped([holding, plain]) == expected


def test_excess_idle_worker_is_oldest_without_values(world):
    workers = create(world, slots=1)
    waiting = add_idle(workers, A, A, B, B)
    waiting[0].holds_values = True
    waiting += add_idle(workers, C)
    world.run_background()
    assert reaped(waiting) == [False, True, False, False, False]


def test_finished_job_loses_idle_workers_now_and_busy_workers_on_release(world):
    workers = create(world)
    busy = [workers.start(job) for job in (A, B, C)]
    waiting = add_idle(workers, A, C)
    world.run_background()
    workers.end_job("a")
    workers.end_job("b")
    world.run_background()
    assert reaped(busy + waiting) == [False, False, False, True, False]
    for worker in busy:
        workers.release(worker)
    world.run_background()
    assert reaped(busy) == [True, True, False]


def test_retire_assigned_selects_by_job_and_idle_time(world):
    workers = create(world)
    waiting = add_idle(workers, A, B)
    world.run_background(5)
    waiting += add_idle(workers, A)
    workers.retire_assigned("a", 4)
    world.run_background()
    assert reaped(waiting) == [True, False, False]
    workers.retire_assigned("a")
    world.run_background()
    assert reaped(waiting) == [True, False, True]


def test_tight_memory_evicts_idle_workers_then_spares_then_other_jobs_values(world):
    workers = create(world)
    waiting = add_idle(workers, A, B, C, C)
    waiting[0].holds_values = waiting[1].holds_values = True
    world.run_background(0.1)
    waiting += spares(world)
    for fitting, evicted in [(5, [2]), (4, [2, 3]), (3, [2, 3, 4]), (0, [2, 3, 4, 5])]:
        world.workers_that_fit = fitting
        world.run_background(0.5)
        assert reaped(waiting) == [index in evicted for index in range(6)]
    workers.start(A, can_reuse=False)
    assert reaped(waiting[:2]) == [False, True]


def test_evicted_worker_can_clean_up_until_deadline(world, caplog):
    workers = create(world)
    quick, stuck = waiting = add_idle(workers, A, B)
    quick.needs_clean_up = stuck.needs_clean_up = True
    world.workers_that_fit = 0
    world.run_background(0.5)
    assert [(one.is_cleaning, one.was_signalled) for one in waiting] == [(True, False)] * 2
    assert workers.list_other_pids(quick) == {"b": [stuck.pid]}
    quick.closed = True
    world.run_background(CLEAN_UP_S_MAX - 0.5)
    assert (reaped(waiting), caplog.text) == ([True, False], "")
    world.run_background(0.5)
    assert stuck.is_reaped
    assert "did not clean up" in caplog.text


def test_job_at_worker_limit_replaces_only_its_oldest_idle_worker(world):
    workers = create(world)
    job = A._replace(workers_max=3)
    workers.start(job)
    waiting = add_idle(workers, B, job, job)
    waiting[1].needs_clean_up = True
    workers.start(job._replace(functions=b"other"))
    assert reaped(waiting) == [False, True, False]
    assert workers.start(job) is waiting[2]


def test_only_as_many_idle_workers_as_needed_release_their_gpus(world):
    workers = create(world, gpus="0123")
    job = A._replace(gpus=1)
    waiting = add_idle(workers, C, job, job, job)
    waiting[1].needs_clean_up = True
    assert workers.start(B._replace(gpus=2)).gpus == ("0", "3")
    assert reaped(waiting) == [False, True, False, False]


def test_failed_start_releases_reservation(world):
    workers = create(world, gpus="0")
    world.start_failures = 1
    with pytest.raises(OSError, match="cannot fork"):
        workers.start(A._replace(gpus=1))
    assert workers.start(A._replace(gpus=1)).gpus == ("0",)


def test_disown_covers_all_workers_and_close_spares_only_busy_ones(world):
    workers = create(world, spares=5)
    busy, retiring = workers.take(A), workers.take(A)
    waiting = add_idle(workers, A, B)
    waiting[0].needs_clean_up = True
    workers.discard(retiring)
    assert workers.list_other_pids(waiting[0]) == {"a": [busy.pid], "b": [waiting[1].pid]}
    workers.disown()
    assert all(worker.is_disowned for worker in world.workers)
    workers.close()
    assert world.live == [busy]
    assert len(world.workers) == 5
