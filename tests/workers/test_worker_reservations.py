"""The division of processors and GPUs among workers."""

import random

from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool import resources
from map_reduce.workers.pool.resources import WorkerReservations


def test_reservation_is_granted_exactly_if_limit_and_gpus_allow():
    rng = random.Random(0)
    jobs = [JobKey(f"{n}-{gpus}", b"", b"", n, gpus) for n in range(3) for gpus in range(3)]
    reservations = WorkerReservations(4, "abc")
    held = []
    for _ in range(1000):
        if held and rng.random() < 0.4:
            reservations.release(held.pop(rng.randrange(len(held))))
        job = rng.choice(jobs)._replace(functions=rng.choice([b"f", b"g"]))
        workers = sum(one.job.job_id == job.job_id for one in held)
        free = sorted(set("abc").difference(*(one.gpus for one in held)))
        assert reservations.free_gpus() == tuple(free)
        taken = reservations.take(job)
        if job.gpus <= len(free) and (not job.workers_max or workers < job.workers_max):
            assert taken == (job, tuple(free[: job.gpus]))
            held.append(taken)
        else:
            assert taken is None


def test_processors_are_divided_by_tightest_worker_limit(monkeypatch):
    monkeypatch.setattr(resources, "processors", lambda: 12)
    for slots, workers_max, gpus, threads in [
        (6, 0, 0, 2),
        (5, 9, 0, 2),
        (6, 3, 0, 4),
        (6, 0, 1, 3),
        (6, 3, 2, 6),
        (6, 0, 3, 12),
        (20, 0, 0, 1),
    ]:
        job = JobKey("job", b"", b"", workers_max, gpus)
        assert WorkerReservations(slots, "abcd").threads(job) == threads


def test_loop_shares_a_gpu_only_with_the_last_workers_of_its_group():
    first, second = (JobKey(name, b"", gpus=1, gpu_group="group") for name in "12")
    reservations = WorkerReservations(4, "ab")
    kept, surplus = reservations.take(first), reservations.take(first)
    assert reservations.take(second) is None
    assert reservations.take(second, exiting=[surplus]) is None
    reservations.release(surplus)
    reservations.take(JobKey("other", b"", gpus=1))
    assert reservations.take(second._replace(gpu_group="another")) is None
    assert reservations.take(second).gpus == kept.gpus
    assert reservations.take(second) is None
