"""The orders that a master sends, and the events that result from the responses."""

from msgspec.structs import replace
from scheduling_fakes import items, job, member

from map_reduce.errors import Unreachable
from map_reduce.messages import (
    Allowance,
    AttemptId,
    Busy,
    CallWork,
    CheckWork,
    Done,
    MapWork,
    Queued,
    Rejected,
    SetCallQuota,
    Skipping,
    StartAttempt,
    StopAttempt,
    TaskRules,
)
from map_reduce.scheduling.jobs.effects import Allow, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken, AttemptWithdrawn
from map_reduce.scheduling.jobs.tasks import StageTasks
from map_reduce.scheduling.master.orders import Orders, strip_quota_lease

ME, NODE = member(1).address, member(2)
ATTEMPT = AttemptId("job", "map", 0, 0)
START = Start(NODE, ATTEMPT, CheckWork(), True, Skipping(), "a worker choice")


class Master:
    """A master in epoch 4, and the sender of its orders."""

    def __init__(self, **rules):
        self.queued, self.events = {}, []
        self.spec = replace(job(items(0)), rules=TaskRules(**{"timeout_s": 0.0, **rules}))
        self.orders = Orders(self, ME, self.spec, 4, 60.0, self.events.append)

    def put(self, peer, key, order, on_response):
        assert peer == NODE.address
        self.queued[key] = order
        self.respond = on_response

    def withdraw(self, peer, key):
        return self.queued.pop(key, None) is not None


def test_start_order_describes_attempt_and_stage_and_prefers_timeout_of_job():
    stage = StageTasks(side_inputs=("table",), label=2, is_intermediate=True)
    for timeout_s, expected_s in (0.0, 60.0), (99.0, 99.0):
        master = Master(timeout_s=timeout_s, avoided_nodes=(NODE,))
        master.orders.start(START, stage)
        assert [*master.queued.values()] == [
            StartAttempt(
                ATTEMPT,
                4,
                ME,
                master.spec.functions,
                START.work,
                TaskRules(timeout_s=expected_s),
                True,
                START.skipping,
                ("table",),
                2,
                True,
                worker=START.worker,
            )
        ]


def test_start_response_distinguishes_running_queued_busy_and_failed():
    master = Master()
    master.orders.start(START)
    for response in (Done(), Queued(), Busy(), Rejected("no"), Unreachable("down")):
        master.respond(response)
    assert master.events == [
        AttemptTaken(ATTEMPT, NODE, False),
        AttemptTaken(ATTEMPT, NODE, True),
        AttemptRefused(ATTEMPT, NODE, True),
        AttemptRefused(ATTEMPT, NODE, False, f"{NODE.address} refused it: no"),
        AttemptRefused(ATTEMPT, NODE, False, "down"),
    ]


def test_attempt_counts_as_withdrawn_only_if_node_confirms():
    master = Master()
    master.orders.withdraw(Withdraw(NODE, ATTEMPT))
    for response in (Busy(), Rejected("running"), Unreachable("down")):
        master.respond(response)
    assert master.events == []
    master.respond(Done())
    assert master.events == [AttemptWithdrawn(ATTEMPT, NODE)]


def test_quota_update_replaces_only_earlier_quota_update():
    master = Master()
    for version in (1, 2):
        master.orders.update_quota(Allow(NODE, ATTEMPT, Allowance(version)))
    master.orders.share(Share(NODE, ATTEMPT))
    master.orders.withdraw(Withdraw(NODE, ATTEMPT))
    master.orders.stop(Stop(NODE, ATTEMPT))
    assert [*master.queued.values()] == [
        SetCallQuota(ATTEMPT, 4, Allowance(2)),
        SetCallQuota(ATTEMPT, 4, Allowance(-1), has_idle_slots=True),
        StopAttempt(ATTEMPT, 4, if_waiting=True),
        StopAttempt(ATTEMPT, 4),
    ]


def test_stripping_quota_lease_changes_nothing_else():
    def start(lease_s):
        calls = CallWork(None, Allowance(3, 5, lease_s=lease_s))
        return replace(START, work=MapWork(items(0), 2, calls=calls))

    assert strip_quota_lease(start(9.0)) == start(0.0)
