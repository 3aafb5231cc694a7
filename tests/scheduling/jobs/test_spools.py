"""All tasks of a Source's part get their records from the same read, whatever fails."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, died, failed_at, job, member, scheduler_of, source_part

from map_reduce.messages import PartItems, Rest
from map_reduce.messages.splits import SourcePart
from map_reduce.messages.tally import Handover
from map_reduce.scheduling.jobs.tasks import StageTasks


@pytest.fixture
def cluster():
    """A cluster in which the head of a single part is running."""
    cluster = FakeCluster(scheduler_of(job(source_part(0)), stage=StageTasks(1), backups=False))
    cluster.join(member(0), member(1))
    cluster.take_all()
    return cluster


def spool(cluster):
    """Finish the head with a spool, and return its node."""
    [(node, attempt)] = cluster.running()
    cluster.feed(cluster.spool(node, attempt, 2))
    return node


def list_reads(cluster):
    works = (start.work for start in cluster.all_starts if start.attempt.phase == "map")
    return [(work.first, work.last) for work in works if isinstance(work.split, SourcePart)]


def test_other_tasks_read_the_spool(cluster):
    spool(cluster)
    assert len(cluster.starts) > 1
    assert {type(start.work.split) for start in cluster.starts} == {PartItems}
    cluster.settle()
    cluster.check_result()
    assert list_reads(cluster) == [(0, None)]


@pytest.mark.parametrize(
    "failure",
    [replace(died(), records_max=3), replace(died(), rest=Rest(2, 10, 0, 0.05, 0.0))],
    ids=["too many records", "lost spool"],
)
def test_failed_head_is_retried_as_a_whole(cluster, failure):
    cluster.end_one("map", 0, failure)
    cluster.settle()
    cluster.check_result()
    assert list_reads(cluster) == [(0, None), (0, None)]


@pytest.mark.parametrize("phase", ["map", "reduce"])
@pytest.mark.parametrize("loses_master", [False, True])
def test_lost_head_replaces_all_tasks_of_its_part(cluster, phase, loses_master):
    node = spool(cluster)
    cluster.settle(phase)
    cluster.tick()
    cluster.crash(node, noticed=not loses_master)
    if loses_master:
        cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert (list_reads(cluster), cluster.scheduler.ledger.maps_total) == ([(0, None)] * 2, 1)


@pytest.mark.parametrize("is_stored", [True, False])
def test_new_master_continues_with_the_spool(cluster, is_stored):
    spool(cluster)
    cluster.take_all()
    if is_stored:
        cluster.tick()
    cluster.take_over()
    cluster.settle()
    cluster.check_result()
    assert list_reads(cluster) == [(0, None)]


def test_head_output_is_valid_only_with_both_or_neither_of_spool_and_remaining_records(cluster):
    [(node, attempt)] = cluster.running()
    output = cluster.spool(node, attempt, 2).outcome
    ledger = cluster.scheduler.ledger
    outputs = [
        replace(output, rest=rest, spool=stored)
        for rest in (output.rest, None)
        for stored in (output.spool, None)
    ]
    [head] = ledger.maps
    assert [ledger.is_valid_outcome(head, each) for each in outputs] == [True, False, False, True]
    assert ledger.is_valid_outcome(ledger.part(head, 2, 0), outputs[1])


def test_spooled_tasks_inherit_no_failures_of_earlier_reads(cluster):
    cluster.end_one("map", 0, failed_at("map", 5))
    cluster.take_all()
    [head] = cluster.scheduler.ledger.maps
    head.known_bad, head.handovers = (head.endings[0].suspect,), (Handover(5),)
    spool(cluster)
    tasks = cluster.scheduler.ledger.map_tasks()
    assert {(t.endings, t.known_bad, t.handovers, t.records) for t in tasks} == {((), (), (), 10)}
