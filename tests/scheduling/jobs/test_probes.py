"""An output with unconfirmed failures is committed only after probe attempts reproduce them."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, died, items, job, member, scheduler_of

from map_reduce.messages import Failed, Failure, TaskRules
from map_reduce.messages.work import Probed, Unconfirmed

NODES = tuple(map(member, range(1, 5)))
BOTH = Probed((101, 102), is_local=True)


def cluster_of(splits=2, nodes=NODES[:3]):
    spec = replace(job(*map(items, range(splits))), rules=TaskRules(True, skips_share_max=1.0))
    cluster = FakeCluster(scheduler_of(spec))
    cluster.join(*nodes)
    cluster.take_all()
    return cluster


def starts(cluster):
    return [s for s in cluster.all_starts if (s.attempt.phase, s.attempt.task) == ("map", 0)]


def probes(cluster):
    return [start.skipping.probe for start in starts(cluster)]


def winner(cluster):
    ledger = cluster.scheduler.ledger
    return (ledger.maps or ledger.finals)[0].winner


def end_with_doubts(cluster, *numbers, is_local=True):
    """Finish the first task's latest attempt with unconfirmed failures at these records.

    A record's identifier is 100 plus its number.
    """
    start = starts(cluster)[-1]
    doubtful = tuple(100 + number for number in numbers)
    failed = Failed(Failure("MapError", "no file"), True, is_local=is_local, doubtful=doubtful)
    ended = cluster.end(start.node, start.attempt)
    output = replace(ended.outcome, unconfirmed=Unconfirmed(numbers, failed))
    cluster.nodes[start.node].kept[start.attempt] = output
    cluster.feed(replace(ended, outcome=output))
    cluster.take_all()
    return start


def end_probe(cluster, outcome=BOTH):
    start = starts(cluster)[-1]
    assert start.skipping.probe
    cluster.feed(cluster.end(start.node, start.attempt, outcome))
    # After a takeover, a node reports its outputs again, but not its probe results.
    del cluster.nodes[start.node].kept[start.attempt]
    cluster.take_all()
    return start


def finish(cluster):
    cluster.settle()
    cluster.check_result()


@pytest.mark.parametrize("splits", [1, 2])
def test_output_is_committed_after_all_nodes_confirm_its_bad_records(splits):
    cluster = cluster_of(splits)
    first = end_with_doubts(cluster, 1, 2)
    end_probe(cluster)
    assert winner(cluster) is None
    end_probe(cluster)
    assert winner(cluster) == first.attempt
    assert probes(cluster) == [(), (1, 2), (1, 2)]
    assert {start.node for start in starts(cluster)} == set(NODES[:3])
    finish(cluster)


def test_one_probe_confirms_remote_service_errors():
    cluster = cluster_of(nodes=NODES)
    first = end_with_doubts(cluster, 1, 2, is_local=False)
    end_probe(cluster, replace(BOTH, is_local=False))
    assert winner(cluster) == first.attempt


@pytest.mark.parametrize("outcome", [Probed(), Probed((101,), True), died()])
def test_task_reruns_on_probing_node_if_failures_are_not_reproduced(outcome):
    cluster = cluster_of(nodes=NODES)
    end_with_doubts(cluster, 1, 2)
    probe = end_probe(cluster, outcome)
    again = starts(cluster)[-1]
    assert (again.node, again.skipping.probe, again.skipping.confirmed) == (probe.node, (), ())
    finish(cluster)
    assert winner(cluster) == again.attempt


def test_rerun_is_committed_after_another_node_confirms_its_failures():
    cluster = cluster_of()
    end_with_doubts(cluster, 1, 2)
    end_probe(cluster, Probed())
    second = end_with_doubts(cluster, 2)
    end_probe(cluster, Probed((102,), True))
    assert probes(cluster) == [(), (1, 2), (), (2,)]
    assert winner(cluster) == second.attempt


def test_output_is_dropped_if_its_failed_record_succeeds_on_another_node():
    cluster = cluster_of()
    end_with_doubts(cluster, 1)
    end_probe(cluster, Probed())
    end_with_doubts(cluster, 2)
    assert winner(cluster) is None
    assert probes(cluster) == [(), (1,), (), ()]


def test_task_reruns_if_node_with_unconfirmed_output_is_lost():
    cluster = cluster_of()
    cluster.crash(end_with_doubts(cluster, 1, 2).node)
    end_probe(cluster)
    end_probe(cluster)
    assert winner(cluster) is None
    assert starts(cluster)[-1].skipping.confirmed == (101, 102)
    finish(cluster)


def test_new_master_does_not_commit_unconfirmed_output():
    cluster = cluster_of()
    first = end_with_doubts(cluster, 1, 2)
    cluster.take_over()
    # This probe was started by the old master, so it does not count as confirmation.
    end_probe(cluster)
    for event in cluster.events:
        cluster.feed(event)
    cluster.take_all()
    end_probe(cluster)
    assert winner(cluster) is None
    end_probe(cluster)
    assert winner(cluster) == first.attempt
    finish(cluster)


def test_unconfirmed_output_is_dropped_if_another_attempt_is_in_flight():
    cluster = cluster_of()
    first = end_with_doubts(cluster, 1, 2)
    cluster.take_over()
    cluster.feed(cluster.events.pop())
    end_probe(cluster)
    assert (winner(cluster), probes(cluster)[-1]) == (None, ())
    finish(cluster)
    assert winner(cluster) != first.attempt


def test_unconfirmed_output_is_retained_even_in_single_node_cluster():
    assert starts(cluster_of(nodes=NODES[:1]))[0].skipping.keeps_output
    assert starts(cluster_of())[0].skipping.keeps_output
