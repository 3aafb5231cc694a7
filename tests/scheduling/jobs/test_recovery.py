"""A new master restores the stored ledger, and adopts the attempts that are still needed."""

from msgspec.structs import replace
from scheduling_fakes import failed_at, items, job, member, scheduler_of, source_part

from map_reduce.messages import (
    AttemptId,
    AttemptsBegun,
    CallLimits,
    Counts,
    JobAdopted,
    OutputKey,
    OutputPart,
    PartItems,
    Tally,
)
from map_reduce.scheduling.jobs.events import LedgerContents, NodeSlots, TakenOver
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.recovery import adopt, restore
from map_reduce.scheduling.jobs.running import RunningAttempts
from map_reduce.scheduling.jobs.stored_state import Ending, FailureHistory, FinalWin, MapWin
from map_reduce.scheduling.jobs.tasks import StageTasks

A, B, C, GONE = map(member, range(4))
STAGE = StageTasks(2)


def attempt(task, number=0, first=0, phase="map", stage=STAGE.number):
    return AttemptId("job", phase, task, number, 1, first, stage)


def win(task, node=A, sizes=(1, 1), **fields):
    return MapWin(task, 0, 1, node, f"output {task}", sizes, Counts(10), Tally(), **fields)


def holding(*running, lost=()):
    """Return a node's response, given an (attempt, end) pair for each running attempt."""
    return JobAdopted(tuple(id_ for id_, _ in running), lost, tuple(end for _, end in running))


class Takeover:
    """The state of a job with four splits and two partitions after a takeover."""

    def __init__(
        self, holdings=(), maps=(), finals=(), cuts=None, split=items, stage=STAGE, **stored
    ):
        spec = replace(job(*map(split, range(4))), partitions=2)
        scheduler = scheduler_of(spec, epoch=2, stage=stage)
        self.ledger, self.nodes = scheduler.ledger, scheduler.nodes
        self.progress = ProgressCounter(0, 0.0)
        listed = tuple(NodeSlots(at, 4) for at in (A, B, C))
        event = TakenOver(listed, LedgerContents(cuts, maps, finals, **stored), dict(holdings))
        self.nodes.update(listed, 0.0)
        restore(self.ledger, self.nodes, self.progress, spec, event)
        running = RunningAttempts(self.nodes, self.progress)
        self.stopped = {*adopt(self.ledger, self.nodes, running, event, 0.0)}
        self.adopted = running.attempts

    def list_ranges(self, split):
        return [(task.first, task.last) for task in self.ledger.map_tasks(split, split + 1)]


def test_committed_tasks_keep_their_winners_and_outputs():
    compressed = replace(win(0, sizes=(5, 7), stored_sizes=(2, 3)), number=3)
    final = FinalWin(1, 4, 1, B, OutputPart(1, b"part", None), Counts(99), Tally())
    state = Takeover(maps=[compressed, win(1), win(2), win(3)], finals=[final], cuts=(1, 2))
    task, done = state.ledger.maps[0], state.ledger.finals[1]
    assert (task.winner, task.output.sizes(), task.output.stored_sizes()) == (
        attempt(0, 3),
        [5, 7],
        (2, 3),
    )
    assert (done.winner, done.winner_node, done.part) == (
        attempt(1, 4, phase="reduce"),
        B,
        final.part,
    )
    assert (state.progress.records, state.ledger.finals_missing) == (40, 1)
    assert [*state.nodes.get(A).outputs] == state.ledger.maps


def test_overlapping_stored_entry_is_skipped_and_gaps_become_tasks():
    state = Takeover(maps=[win(0, first=2, last=5), win(0, first=4), win(1)])
    assert state.list_ranges(0) == [(0, 2), (2, 5), (5, None)]
    assert [task.place for task in state.ledger.map_tasks() if task.winner] == [(0, 2), (1, 0)]


def test_only_missing_outputs_that_are_still_needed_are_recomputed():
    maps = [win(0, GONE), win(1, GONE, (0, 0)), win(2, last=5), win(2, first=5), win(3, B)]
    lost = OutputKey(2, 0, 1, 5), OutputKey(3, 0, 1, 0)
    state = Takeover({A: holding(lost=lost)}, maps)
    assert [task.place for task in state.ledger.map_tasks() if not task.winner] == [(0, 0), (2, 5)]
    assert state.progress.records == 30


def test_failure_history_is_restored_and_its_attempts_are_not_adopted():
    failed, retry = attempt(0, first=5), attempt(0, 1, first=5)
    endings, bad = (Ending(failed, B, "MapError"),), (failed_at("map", 7).suspect,)
    histories = [FailureHistory("map", 0, endings, bad, first) for first in (3, 5)]
    holdings = {B: holding((failed, None)), C: holding((retry, None))}
    state = Takeover(holdings, [win(0, last=5)], failure_histories=histories)
    head, rest = state.ledger.map_tasks(0, 1)
    assert (rest.endings, rest.known_bad, rest.avoid, head.endings) == (endings, bad, {B}, ())
    assert (state.stopped, [*state.adopted]) == ({(failed, B)}, [retry])
    assert state.adopted[retry].taken


def test_attempt_counts_combine_stored_counts_winners_and_running_attempts_of_stage():
    holdings = {A: holding((attempt(1, 9), None), (attempt(3, 999, stage=1), None))}
    begun = [AttemptsBegun("map", 2, 0, 1, 100)]
    ledger = Takeover(holdings, [win(0)], begun=begun).ledger
    assert ledger.attempt_counts.total(ledger.map_tasks()) == (111, 108)


def test_at_most_two_attempts_on_different_known_nodes_are_adopted_per_open_task():
    running = {
        GONE: [attempt(0)],
        A: [attempt(0, 1), attempt(0, 2), attempt(1, 1), attempt(2, first=5, stage=1)],
        B: [attempt(0, 3)],
        C: [attempt(0, 4)],
    }
    state = Takeover({at: JobAdopted(tuple(ids), ()) for at, ids in running.items()}, [win(1)])
    assert [*state.adopted] == [attempt(0, 1), attempt(0, 3)]
    every = {(id_, at) for at, ids in running.items() for id_ in ids}
    assert state.stopped == every - {(attempt(0, 1), A), (attempt(0, 3), B)}
    assert not state.ledger.is_divided


def test_shortest_of_overlapping_attempts_is_adopted():
    holdings = {
        A: holding((attempt(0), None)),
        B: holding((attempt(0, 1), 7)),
        C: holding((attempt(0, first=6), 8), (attempt(1, first=5), None)),
    }
    state = Takeover(holdings, [win(1, last=5)])
    assert state.stopped == {(attempt(0), A), (attempt(0, 1), B)}
    assert state.list_ranges(0) == [(0, 6), (6, 8), (8, None)]
    assert state.ledger.shared_splits == {0}


def test_attempt_with_partial_outputs_continues_after_its_committed_records():
    stage = STAGE._replace(streams=True, calls=CallLimits(2))
    maps = [win(0, last=2), win(0, first=2, last=4), win(1, last=4), win(2)]
    holdings = {A: holding((attempt(0), 8), (attempt(1), 4), (attempt(2), None))}
    state = Takeover(holdings, maps, stage=stage)
    assert [(each.task.first, each.task.last) for each in state.adopted.values()] == [(4, 8)]
    assert state.stopped == {(attempt(1), A), (attempt(2), A)}
    assert state.list_ranges(1) == [(0, 4), (4, None)]
    assert not Takeover(holdings, maps).adopted


def test_only_attempts_at_whole_source_parts_are_adopted():
    running = (attempt(0), None), (attempt(1), 5), (attempt(2, first=5), None)
    spooled = win(3, last=2, spool=PartItems(b"", None, 10))
    state = Takeover({A: holding(*running)}, [spooled], split=source_part)
    assert [*state.adopted] == [attempt(0)]
    assert [task.end for task in state.ledger.map_tasks(3, 4)] == [2, 10]
