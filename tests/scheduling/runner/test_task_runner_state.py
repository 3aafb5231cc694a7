"""The task runner's state machine: responses and reports across master takeovers."""

from itertools import count

import pytest
from msgspec.structs import replace
from scheduling_fakes import died

from map_reduce.messages import (
    AdoptJob,
    AttemptId,
    Busy,
    CapacityAvailable,
    CheckWork,
    Counts,
    Done,
    Functions,
    JobAdopted,
    KeptOutput,
    MapOutput,
    MapWork,
    OutputKey,
    OutputPart,
    ReduceOutput,
    Rejected,
    Rest,
    StartAttempt,
    StopAttempt,
    TaskRules,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import SLOW_S_MAX, TASKS_SILENT_S
from map_reduce.scheduling.runner.state import UNTHROTTLED_JOBS_MAX, TaskRunnerState

ME = Member(Address("me", 1), 1)
FIRST, SECOND = Address("first", 1), Address("second", 1)


def services(now_s=lambda: 0.0, has_output=lambda name: True):
    return TaskRunnerState(
        now_s=now_s,
        attempts_max=8,
        slots=2,
        give_up_s=30,
        is_over=lambda job_id: False,
        has_output=has_output,
    )


def order(task=0, epoch=1, master=FIRST, job="job", priority=1.0):
    return StartAttempt(
        attempt=AttemptId(job, "map", task, 0, epoch),
        epoch=epoch,
        master=master,
        functions=Functions(b"", None, b""),
        work=CheckWork(),
        rules=TaskRules(timeout_s=1, priority=priority),
        careful=False,
    )


def made(task=0):
    return MapOutput(f"out{task}", (1,), Counts())


def adoption(epoch=2, master=SECOND, maps=b""):
    return AdoptJob("job", epoch, master, maps, b"", ())


def test_report_acknowledged_by_old_master_during_takeover_is_resent():
    here, first = services(), order()
    here.take(first)
    here.ended(first, made())
    master, message = here.report(first, ME)
    assert master == FIRST
    answer, _ = here.adopt(adoption())
    assert answer == JobAdopted((first.attempt,), ()), "the new master waits for it"
    # An acknowledgement from the old master does not count.
    here.reported(first.attempt, message.epoch)
    master, again = here.report(first, ME)
    assert (master, again.epoch) == (SECOND, 2)
    here.reported(first.attempt, again.epoch)
    assert here.report(first, ME) is None


def test_outcome_is_reported_to_each_new_master_until_committed():
    here, first = services(), order()
    here.take(first)
    here.ended(first, made())
    here.reported(first.attempt, here.report(first, ME)[1].epoch)
    for epoch in (2, 3):
        answer, again = here.adopt(adoption(epoch))
        assert answer.attempts == (first.attempt,)
        _, message = here.report(again[0], ME)
        assert message.outcome == made()
        here.reported(again[0].attempt, message.epoch)
    assert here.adopt(adoption(4, maps=b"\x01")) == (JobAdopted((), ()), [])
    assert here.adopt(adoption(5)) == (JobAdopted((), ()), []), "then it is forgotten"


def test_duplicate_start_order_is_executed_once():
    here, first = services(), order()
    assert here.take(first) == (Done(), True)
    assert here.take(first) == (Done(), False)
    here.ended(first, made())
    assert here.take(first) == (Done(), False)
    here.reported(first.attempt, here.report(first, ME)[1].epoch)
    assert here.take(first) == (Done(), False), "late, after its report"


def test_order_from_older_epoch_is_rejected():
    here = services()
    assert here.take(order(epoch=3, master=SECOND)) == (Done(), True)
    assert here.take(order(epoch=3, master=SECOND)) == (Done(), False)
    refusal, begun = here.take(order(1, epoch=2))
    assert isinstance(refusal, Rejected)
    assert not begun
    assert here.masters() == {"job": SECOND}


def test_finished_job_leaves_no_state():
    here, first = services(), order()
    here.take(first)
    here.ended(first, made())
    here.end_job("job")
    assert here.report(first, ME) is None
    assert here.masters() == {}
    assert not here.orders
    assert not here.unreported


def test_rejected_jobs_are_notified_of_capacity_by_priority_then_arrival():
    here = services(count(step=0.001).__next__)
    at_work = [order(job=f"job{number}") for number in range(8)]
    taken = [one for one in at_work if here.take(one) == (Done(), True)]
    for job, priority in (("late", 1.0), ("later", 1.0), ("urgent", 100.0)):
        assert here.take(order(job=job, priority=priority)) == (Busy(), False)

    def invited(**options):
        return [message.job_id for _, message in here.invitations(ME, **options)]

    assert invited() == []
    here.end_job(taken.pop().attempt.job_id)
    assert invited() == ["urgent"]
    assert invited() == [], "its order is under way"
    here.end_job(taken.pop().attempt.job_id)
    assert here.invitations(ME) == [(FIRST, CapacityAvailable("late", ME))]
    assert invited(again=True) == ["later"], "nothing came of the others"


@pytest.mark.long
def test_heartbeats_are_throttled_if_node_has_many_jobs():
    now = [0.0]
    few, many = services(lambda: now[0]), services(lambda: now[0])
    for number in range(UNTHROTTLED_JOBS_MAX):
        few.take(order(job=f"job{number}"))
    for number in range(10_000):
        many.take(order(job=f"job{number}"))
    for here in (few, many):
        assert here.heartbeats_due() == here.masters()
    assert few.heartbeats_due() == few.masters()
    assert many.heartbeats_due() == {}
    now[0] += TASKS_SILENT_S / 3
    assert many.heartbeats_due() == many.masters()


def test_attempt_waits_behind_other_jobs_only_if_they_fill_all_slots():
    node = services()
    for task in range(3):
        node.orders[order(task).attempt] = order(task)
    assert node.is_blocked_by_other_jobs(order(job="another"), slots=2)
    assert not node.is_blocked_by_other_jobs(order(3), slots=2)
    assert not node.is_blocked_by_other_jobs(order(job="another"), slots=3)


def test_slow_master_gets_longer_timeout_before_job_is_abandoned():
    now = [0.0]
    here = services(lambda: now[0])
    here.take(order())
    now[0] = SLOW_S_MAX / 2
    assert here.record_lookup("job", None)
    assert not here.record_lookup("job", None, is_slow=True)
    now[0] = SLOW_S_MAX
    assert here.record_lookup("job", None, is_slow=True)


def test_adoption_resends_only_available_uncommitted_outcomes_of_its_stage():
    lost = MapOutput("lost", (), Counts())
    reduced = ReduceOutput(OutputPart(0, b"", None), Counts())
    message = AdoptJob("job", 2, SECOND, b"\x00\x02", b"\x04", (), ((3, 40),), 1)
    for phase, task, first, stage, outcome, is_resent in [
        ("map", 9, 0, 1, made(), False),
        ("map", 8, 0, 1, made(), True),
        ("map", 16, 0, 1, made(), True),
        ("map", 2, 0, 1, made(), True),
        ("map", 9, 40, 1, made(), True),
        ("map", 3, 40, 1, made(), False),
        ("map", 3, 0, 1, made(), True),
        ("map", 3, 0, 0, made(), False),
        ("map", 3, 0, 1, lost, False),
        ("map", 3, 0, 1, replace(lost, kept=KeptOutput(reduced.part)), True),
        ("map", 3, 0, 1, died(), False),
        ("reduce", 2, 0, 1, reduced, False),
        ("reduce", 9, 0, 1, reduced, True),
    ]:
        here = services(has_output=lambda name: name != "lost")
        started = replace(order(), attempt=AttemptId("job", phase, task, 0, 1, first, stage))
        here.take(started)
        here.ended(started, outcome)
        here.reported(started.attempt, 1)
        assert here.adopt(message)[0].attempts == (started.attempt,) * is_resent, started.attempt


def test_adoption_reports_lost_outputs_and_where_each_attempt_stops():
    present = names.map_output(AttemptId("job", "map", 5, 6, 7, 8, 1))
    here = services(has_output=lambda name: name in (present, made().name))
    work = MapWork(None, 1, last=30)
    running, returned, finished = orders = [
        replace(order(), attempt=AttemptId("job", "map", task, 0, stage=1), work=work)
        for task in range(3)
    ]
    for started in (*orders, order(job="other")):
        here.take(started)
    for started, end in (running, 0), (returned, 20), (finished, 10):
        here.record_returned_records(started, Rest(end, 30, 0, 0.0, 0.0))
    here.ended(finished, made())
    here.reported(finished.attempt, 1)
    keys = OutputKey(5, 6, 7, 8), OutputKey(5, 6, 7, 0)
    response, _ = here.adopt(replace(adoption(), outputs=keys, stage=1))
    assert response == JobAdopted(tuple(one.attempt for one in orders), keys[1:], (30, 20, 10))
    assert isinstance(here.adopt(adoption(1))[0], Rejected)
    assert isinstance(here.check_epoch(StopAttempt(running.attempt, 1)), Rejected)
    assert here.check_epoch(StopAttempt(running.attempt, 2)) is None


def test_acknowledgement_of_earlier_returned_records_does_not_cover_later_ones():
    here, started = services(), order()
    here.take(started)
    here.record_returned_records(started, Rest(20, 30, 0, 0.0, 0.0))
    _, earlier = here.returned_records_report(started, ME)
    here.record_returned_records(started, Rest(10, 30, 0, 0.0, 0.0))
    here.mark_returned_records_reported(earlier)
    assert here.returned_records_report(started, ME)[1].rest.first == 10


def test_late_results_of_stopped_attempt_are_ignored_even_if_it_was_started_again():
    here, stopped = services(), order()
    here.take(stopped)
    here.record_returned_records(stopped, rest := Rest(20, 30, 0, 0.0, 0.0))
    here.sharing.add(stopped.attempt)
    here.pieces[stopped.attempt] = here.call_links[stopped.attempt] = "state"
    here.forget(stopped.attempt)
    here.take(order())
    here.ended(stopped, made())
    here.record_returned_records(stopped, rest)
    assert not here.record_partial_output(stopped, made())
    assert not any(
        [here.unreported, here.unreported_rests, here.sharing, here.pieces, here.call_links]
    )
    assert here.adopt(adoption())[0].ends == ()


def test_full_node_still_gives_another_job_its_fair_share():
    here = services()
    for job, share in ("a", 8), ("b", 4), ("c", 2):
        assert sum(here.take(order(task, job=job))[1] for task in range(10)) == share
