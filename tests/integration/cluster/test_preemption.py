"""Long tasks are preempted if another job needs a slot, and each record is still mapped once."""

import pytest
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long


class SlowFunction:
    """A function that is too slow for its job to finish, until :meth:`hurry` is called."""

    def __init__(self, folder):
        self.log, self.in_a_hurry = folder / "log", folder / "hurry"
        self.log.touch()

    def __call__(self, number):
        with self.log.open("a") as log:
            log.write(f"{number}\n")
        if not self.in_a_hurry.exists():
            take_time(0.5)
        return number

    def calls(self):
        return sorted(map(int, self.log.read_text().split()))

    def await_long_task(self):
        """Wait past the first attempts, which are short because they only measure speed."""
        eventually(lambda: len(self.calls()) >= 3)

    def hurry(self):
        self.in_a_hurry.touch()


def check_that_a_small_job_passes(server, folder, options=None, **limits):
    slow = SlowFunction(folder)
    # Fewer items suffice with call limits, because the stage then has a single task.
    numbers = range(2_000 if limits else 20_000)
    long_job = server.read(numbers, options=options).map(slow, **limits).start()
    slow.await_long_task()
    assert server.read([1, 2], options=options).map(str).collect() == ["1", "2"]
    slow.hurry()
    assert long_job.result() == slow.calls() == [*numbers]


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"concurrency": 4}], ids=["plain", "with a concurrency"])
def test_small_job_preempts_long_task_if_extra_slots_are_disabled(tmp_path, monkeypatch, limits):
    monkeypatch.setenv("MR_EXTRA_SLOTS", "0")
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        check_that_a_small_job_passes(server, tmp_path, **limits)


@pytest.mark.slow
def test_preempted_job_makes_each_queued_call_exactly_once(tmp_path):
    slow = SlowFunction(tmp_path)
    (others := tmp_path / "others").mkdir()
    other = SlowFunction(others)

    def call(number):
        if number == 0:
            eventually(lambda: len(slow.calls()) == 1999)
        return slow(number)

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        long_job = server.read(range(2000)).map(call, concurrency=4).start()
        slow.await_long_task()
        # This job runs long enough to trigger a preemption.
        server.read(range(4)).map(other).collect()
        slow.hurry()
        assert long_job.result() == slow.calls() == [*range(2000)]


@pytest.mark.slow
def test_gpu_task_is_preempted_for_new_job_on_ring(tmp_path):
    with ChaosCluster(1, settings={"MR_GPUS": "7"}) as cluster, cluster.server() as server:
        check_that_a_small_job_passes(server, tmp_path, Options(gpus_per_worker=1))
