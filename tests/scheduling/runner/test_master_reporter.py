"""A task runner's reports and heartbeats, and what it does if a master does not accept them."""

import threading
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from scheduling_fakes import items, member

from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    AdoptJob,
    AttemptEnded,
    AttemptId,
    AttemptsRunning,
    Counts,
    Done,
    JobFinished,
    JobStatus,
    KeptOutput,
    MapOutput,
    MapWork,
    NoJob,
    OutputPart,
    PartialOutputsReady,
    Progress,
    RecordsReturned,
    Rest,
    Running,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.timeouts import MASTER_LOOKUP_INTERVAL_S, TASKS_SILENT_S
from map_reduce.messages.work import PartSpan
from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner.reporter import MasterContact, MasterReporter
from map_reduce.scheduling.runner.state import TaskRunnerState

ME, OLD, NEW = map(member, (1, 2, 3))
GIVE_UP_S = 1000.0
REST = Rest(4, 9, 0, 0.1, 0.0)
OUTPUT = MapOutput(
    "", (), Counts(), kept=KeptOutput(OutputPart(1, b"", None, span=PartSpan(0, 0, 2)))
)


class Node:
    """A task runner's state and reporter, and the sender of its reports."""

    def __init__(self):
        self.now_s, self.known = 0.0, None
        self.queued, self.flushed, self.ended, self.lookups = {}, set(), [], []
        self.state = TaskRunnerState(
            now_s=lambda: self.now_s,
            attempts_max=4,
            slots=4,
            give_up_s=GIVE_UP_S,
            is_over=self.ended.__contains__,
            has_output=bool,
        )
        driver = SimpleNamespace(start=lambda group, steps: list(steps))
        contact = MasterContact(self, self.find_master, None)
        self.reporter = MasterReporter(
            SimpleNamespace(member=ME),
            driver,
            contact,
            self.state,
            threading.Lock(),
            self.ended.append,
        )

    def put(self, peer, key, report, on_response):
        self.queued[peer, key] = report, on_response

    def has(self, peer, key):
        return (peer, key) in self.queued

    def flush(self):
        self.flushed = set(self.queued)

    def find_master(self, job_id):
        self.lookups.append(job_id)
        return as_steps(lambda: self.known)

    def take(self, job_id="job", task=0):
        attempt = AttemptId(job_id, "map", task, 0)
        order = StartAttempt(
            attempt, 1, OLD.address, None, MapWork(items(0), 1), TaskRules(timeout_s=1), False
        )
        self.state.take(order)
        return order

    def deliver(self, response):
        """Respond to the flushed reports, and return them with their destinations."""
        sent = [(key[0], *self.queued.pop(key)) for key in self.flushed]
        self.flushed = set()
        for _, _, on_response in sent:
            on_response(response)
        return [(peer, report) for peer, report, _ in sent]

    def beat(self, response, *running):
        """Send a round of heartbeats, and return them with their destinations."""
        sent = []

        def respond(ask):
            sent.append((ask.peer, ask.message))
            if isinstance(response, Exception):
                raise response
            return response

        perform(self.reporter.send_heartbeats(running), respond)
        return sent


@pytest.mark.parametrize("kind", [AttemptEnded, RecordsReturned, PartialOutputsReady])
def test_report_is_resent_with_heartbeats_until_current_master_accepts_it(kind):
    node = Node()
    order = node.take()
    if kind is AttemptEnded:
        node.state.ended(order, content := OUTPUT)
        node.reporter.report_outcomes([order])
    elif kind is RecordsReturned:
        node.reporter.report_returned_records(order, content := REST)
    else:
        content = (OUTPUT,)
        assert node.state.record_partial_output(order, OUTPUT)
        node.reporter.report_partial_outputs([order.attempt])
    report = kind(order.attempt, 1, ME, content)
    for response in (NoJob("job"), Unreachable("down")):
        assert node.deliver(response) == [(OLD.address, report)]
        node.beat(Done())
    node.state.adopt(AdoptJob("job", 2, NEW.address, b"", b"", ()))
    assert node.deliver(Done()) == [(OLD.address, report)]
    node.beat(Done())
    assert node.deliver(Done()) == [(NEW.address, replace(report, epoch=2))]
    node.beat(Done())
    assert (node.queued, node.ended) == ({}, [])


def test_job_ends_if_response_to_report_or_heartbeat_or_lookup_says_so():
    reporting, beating, looking_up = nodes = Node(), Node(), Node()
    order, *_ = (node.take() for node in nodes)
    reporting.state.ended(order, OUTPUT)
    reporting.reporter.report_outcomes([order])
    reporting.deliver(JobFinished("job"))
    beating.beat(JobFinished("job"))
    looking_up.now_s, looking_up.known = MASTER_LOOKUP_INTERVAL_S, JobFinished("job")
    looking_up.beat(NoJob("job"))
    assert [node.ended for node in nodes] == [["job"]] * 3


def test_heartbeats_list_attempts_by_job_and_invite_rejected_jobs():
    node = Node()
    first, second, third, fourth = (node.take(job, task).attempt for task, job in enumerate("aabb"))
    admitted = node.take("c").attempt
    node.take("c", task=1)
    node.state.forget(admitted)
    node.state.forget(fourth)
    node.state.call_links[third] = SimpleNamespace(status="calls")
    assert [message for _, message in node.beat(Done(), Running(second, 5, 50))] == [
        AttemptsRunning("a", ME, (Running(first, 0, 0), Running(second, 5, 50))),
        AttemptsRunning("b", ME, (Running(third, 0, 0, calls="calls"),)),
        AttemptsRunning("c", ME, ()),
    ]
    assert [(peer, message.job_id) for peer, message in node.deliver(Done())] == [
        (OLD.address, "c")
    ]


@pytest.mark.parametrize(
    ("is_overdue", "pause_s"), [(False, MASTER_LOOKUP_INTERVAL_S), (True, TASKS_SILENT_S)]
)
def test_unresponsive_master_costs_one_timeout_per_round_and_periodic_lookups(is_overdue, pause_s):
    node, error = Node(), Unreachable("down")
    error.is_overdue = is_overdue
    node.take("a")
    node.take("b")
    for pauses, lookups in (0.9, 0), (1, 1), (1.9, 1), (2, 2):
        node.now_s = pauses * pause_s
        assert len(node.beat(error)) == 1
        assert node.lookups == ["a", "b"] * lookups


def test_job_is_abandoned_only_after_nobody_has_known_it_for_whole_timeout():
    status = JobStatus("job", "", Progress(), (), 0, None, NEW)
    for response, epoch, master in (Done(), 2, OLD), (NoJob("job"), 1, OLD), (NoJob("job"), 2, NEW):
        node = Node()
        node.take()
        node.now_s, node.known = 500.0, replace(status, epoch=epoch)
        node.beat(response)
        node.now_s, node.known = GIVE_UP_S + 400.0, None
        assert [peer for peer, _ in node.beat(NoJob("job"))] == [master.address]
        assert node.ended == []
        node.now_s += 100.0
        node.beat(NoJob("job"))
        assert node.ended == ["job"]
