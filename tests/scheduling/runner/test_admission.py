"""Admission control limits the number of new jobs that a busy node runs concurrently."""

from scheduling_fakes import member

from map_reduce.messages import (
    AttemptId,
    CheckWork,
    Counts,
    MapOutput,
    Rest,
    StartAttempt,
    TaskRules,
)
from map_reduce.scheduling.runner.admission import (
    SEATED_IDLE_S_MAX,
    SEATED_S_MAX,
    SEATED_WORK_S_MAX,
    SEATS,
    Admission,
)
from map_reduce.scheduling.runner.retained_outcomes import NO_FUNCTIONS
from map_reduce.scheduling.runner.state import TaskRunnerState

ME = member(1)


def order(job, task=0):
    attempt = AttemptId(str(job), "map", task, 0)
    return StartAttempt(
        attempt, 1, ME.address, NO_FUNCTIONS, CheckWork(), TaskRules(timeout_s=1.0), False
    )


class Node:
    """A task runner at its admission limit, with one attempt for each admitted job."""

    def __init__(self, slots=2):
        self.now_s = 0.0
        self.services = TaskRunnerState(
            now_s=lambda: self.now_s,
            attempts_max=100,
            give_up_s=30,
            is_over=lambda job_id: False,
            has_output=lambda name: True,
            slots=slots,
        )
        assert all(map(self.takes, range(SEATS)))

    def takes(self, job, task=0):
        return self.services.take(order(job, task))[1]

    def end_attempt(self, job, wall_s):
        attempt = order(job).attempt
        self.services.ended(self.services.orders[attempt], MapOutput("", (), Counts(wall_s=wall_s)))
        self.services.reported(attempt, 1)

    def invited(self):
        return [message.job_id for _, message in self.services.invitations(ME)]


def test_longest_waiting_job_is_admitted_when_another_job_finishes():
    node = Node()
    assert not node.takes("first")
    node.now_s += 0.1
    assert not node.takes("second")
    assert node.takes(0, task=1)
    assert node.invited() == []
    node.services.end_job("0")
    assert node.invited() == ["first"]
    assert not node.takes("second")
    assert node.takes("first")


def test_long_job_stops_counting_toward_admission_limit_and_continues():
    node = Node()
    node.end_attempt(0, SEATED_WORK_S_MAX / 2)
    assert not node.takes("small")
    node.end_attempt(1, SEATED_WORK_S_MAX)
    assert node.takes("small")
    assert node.takes(1, task=1)


def test_slow_job_is_quickly_exempted_from_admission_limit():
    node = Node()
    running = node.services.orders[order(0).attempt]
    node.services.record_returned_records(running, Rest(1, 100, 0, SEATED_WORK_S_MAX / 10, 0.0))
    assert node.takes("small")


def test_stuck_attempts_do_not_block_admission_forever():
    node = Node()
    node.now_s += 2 * SEATED_S_MAX
    assert node.takes("small")


def test_idle_job_stops_counting_toward_admission_limit():
    node = Node()
    node.end_attempt(0, 0.0)
    node.now_s += 2 * SEATED_IDLE_S_MAX
    assert node.takes("next")
    assert not node.takes("another")


def test_job_is_admitted_whenever_slot_is_free():
    node = Node(slots=SEATS + 1)
    assert node.takes("next")
    assert not node.takes("another")


def test_job_is_new_until_its_seat_expires_by_idleness_age_or_work():
    for active, limit_s in (set(), SEATED_IDLE_S_MAX), ({"job"}, SEATED_S_MAX):
        seats = Admission()
        assert seats.is_new("job")
        seats.admit("job", 100.0)
        seats.admit("job", 100.5)
        assert (seats.free_seats(active, 100 + limit_s), seats.is_new("job")) == (SEATS - 1, True)
        assert (seats.free_seats(active, 100.1 + limit_s), seats.is_new("job")) == (SEATS, False)
    seats.forget("job")
    seats.admit("job", 0.0)
    for now_s, free in (5.0, SEATS - 1), (6.0, SEATS):
        seats.add_work("job", SEATED_WORK_S_MAX / 2, now_s)
        assert seats.free_seats(set(), now_s) == free
