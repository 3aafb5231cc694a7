"""The queries with which a master finds the attempts and outputs that nodes have."""

from types import SimpleNamespace

from scheduling_fakes import member

from map_reduce.dht.transport.peers import perform
from map_reduce.messages import (
    AdoptJob,
    AttemptsBegun,
    Busy,
    Counts,
    GetRestoredWork,
    JobAdopted,
    OutputKey,
    OutputPart,
    RestoredWork,
    Tally,
)
from map_reduce.scheduling.jobs.events import (
    LedgerContents,
    NodesKnown,
    NodeSlots,
    TakenOver,
    WorkRestored,
)
from map_reduce.scheduling.jobs.stored_state import FinalWin, MapWin
from map_reduce.scheduling.master.adoption import (
    ADOPTION_TIMEOUT_S,
    FAILED_QUERIES_MAX,
    RestoredWorkSearch,
    collect_holdings,
)

A, B, C, GONE = map(member, range(1, 5))


def slots(*members):
    return tuple(NodeSlots(node, 1) for node in members)


def map_win(task, node, first=0):
    return MapWin(task, 7, 2, node, "", (), Counts(), Tally(), first=first)


def query(search, replies):
    """Run one round of queries, and return the nodes that were queried."""
    queried = set()

    def respond(effect):
        assert search.next_round(3) is None, "rounds must not overlap"
        assert set(effect.messages.values()) == {GetRestoredWork("job", 3)}
        queried.update(effect.messages)
        return {node: replies[node] for node in queried & replies.keys()}

    if (steps := search.next_round(3)) is not None:
        perform(steps, respond)
    return queried


def test_new_master_sends_each_node_its_own_outputs_and_the_committed_tasks():
    maps = map_win(0, A), map_win(1, A, 40), map_win(3, B), map_win(4, GONE), map_win(5, GONE, 9)
    final = FinalWin(2, 0, 1, GONE, OutputPart(0, b"", None), Counts(), Tally())
    written = LedgerContents(None, maps, (final,))
    context = SimpleNamespace(
        nodes=lambda: slots(A, B, C), me=SimpleNamespace(member=B, allowance_s=2.0)
    )
    held = JobAdopted((), ())

    def adoption(*outputs):
        return AdoptJob(
            "job", 5, B.address, bytes([0b1001]), bytes([0b100]), outputs, ((1, 40),), 6
        )

    def respond(effect):
        assert effect.timeout_s == ADOPTION_TIMEOUT_S + 2.0
        assert effect.messages == {
            A: adoption(OutputKey(0, 7, 2, 0), OutputKey(1, 7, 2, 40)),
            B: adoption(OutputKey(3, 7, 2, 0)),
            C: adoption(),
        }
        return {A: held, B: Busy()}

    steps = collect_holdings(context, SimpleNamespace(job_id="job", epoch=5, stage=6), written)
    assert perform(steps, respond) == TakenOver(slots(A, B, C), written, {A: held})


def test_node_is_queried_after_each_join_until_its_response_is_complete():
    events = []
    search = RestoredWorkSearch("job", NodesKnown(slots(A)), events.append)
    search.update_nodes(NodesKnown(slots(A, B, C)))
    partial = RestoredWork(("/map/0",), is_complete=False)
    complete = RestoredWork(begun=(AttemptsBegun("map", 0, 0, 1, 1),))
    assert query(search, {B: partial, C: RestoredWork()}) == {B, C}
    search.update_nodes(NodesKnown(slots(A, B, C)))
    for _ in range(FAILED_QUERIES_MAX):
        assert query(search, {B: RestoredWork(is_complete=False)}) == {B}
    assert query(search, {B: complete}) == {B}
    assert search.next_round(3) is None
    assert events == [WorkRestored(B, 3, partial), WorkRestored(B, 3, complete)]
    search.update_nodes(NodesKnown(slots(B, GONE)))
    search.update_nodes(NodesKnown(slots(A, B)))
    assert query(search, {}) == {A}


def test_unresponsive_node_is_queried_a_limited_number_of_times():
    search = RestoredWorkSearch("job", NodesKnown(()), [].append)
    for _ in range(FAILED_QUERIES_MAX):
        search.update_nodes(NodesKnown(slots(A, B)))
        assert query(search, {A: Busy()}) == {A, B}
    assert search.next_round(3) is None


def test_only_nodes_without_complete_response_are_queried_after_takeover():
    holdings = {A: JobAdopted((), ()), B: JobAdopted((), (), (), RestoredWork(is_complete=False))}
    first = TakenOver(slots(A, B, C), LedgerContents(None, (), ()), holdings)
    assert query(RestoredWorkSearch("job", first, [].append), {}) == {B, C}
