"""Merging the nodes' responses into a cluster's job list."""

from types import SimpleNamespace

import msgspec
import pytest
from waiting import eventually

from map_reduce import Options
from map_reduce.client.cluster.jobs import JobInfo, merge_job_lines
from map_reduce.client.history import listing, records
from map_reduce.client.reporting.formatting import format_missing_nodes
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import JobLostError
from map_reduce.messages import JobLine, JobStatus, Progress
from map_reduce.messages.identifiers import Address

GONE = Address("gone", 9)


def line(phase="map", epoch=1, waiting_for=()):
    return JobLine("job", "words", Progress(phase), epoch=epoch, waiting_for=waiting_for)


def test_entry_from_master_with_highest_epoch_wins():
    lines = [("old:1", line("map", 1)), ("new:1", line("reduce", 2)), ("w:1", line("watched", 2))]
    for order in (lines, lines[::-1]):
        assert merge_job_lines(order) == [
            JobInfo("job", "words", "reduce", "new:1", 2, fraction=0.0)
        ]


def test_watchers_report_missing_nodes_if_job_has_no_master():
    lines = [("old:1", line("map", 1)), ("w:1", line("watched", 2, (GONE,)))]
    assert merge_job_lines(lines) == [
        JobInfo("job", "words", "watched", "", 2, ("gone:9",), waits_for="gone:9")
    ]


def test_job_list_prefers_watcher_that_knows_final_phase():
    informed = msgspec.structs.replace(line("watched"), final_phase="done")
    lines = [("a:1", line("watched")), ("b:1", informed)]
    for order in (lines, lines[::-1]):
        assert merge_job_lines(order) == [JobInfo("job", "words", "done", "", 1)]


def test_old_job_is_still_listed_if_its_results_are_kept(monkeypatch):
    history = [
        JobInfo(f"{n}", "", "done", "", 1, ended_at_s=1e9 - n, kept=False) for n in range(99)
    ]
    watched = JobInfo("98", "", "watched", "", 1, disk_bytes=2_500_000)
    monkeypatch.setattr(listing, "list_cluster_jobs", lambda _: [watched])
    monkeypatch.setattr(listing, "past_jobs", lambda _, count=None: history[:count])
    jobs = listing.all_jobs(None, 2)
    assert [(job.id, job.phase) for job in jobs] == [("0", "done"), ("1", "done"), ("98", "done")]
    assert listing._format_table(jobs, 100).split()[-3:] == ["kept", "2.5", "MB"]
    assert [job.phase for job in listing._list_stored_jobs(None)] == ["done"]


def test_missing_node_is_distinguished_from_new_node_at_same_address():
    assert format_missing_nodes([GONE], ["here:1"]) == "gone:9"
    moved = format_missing_nodes([GONE, GONE, "gone:8", "here:1"], ["here:1"])
    assert moved == "2 nodes that were at gone:9 and gone:8 and the node that was at here:1"


def test_job_without_master_shows_no_submit_time_or_duration(monkeypatch):
    status = JobStatus("job", "words", Progress("watched"), (), 0, None, None)
    source = SimpleNamespace(status=lambda tally: status)
    monkeypatch.setattr(records, "find_any_job", lambda access, beginning: "job")
    monkeypatch.setattr(records, "find_past_job", lambda memory, job_id: None)
    monkeypatch.setattr(records, "JobPoller", lambda *where: source)
    access = SimpleNamespace(cluster=SimpleNamespace(replicas=5))
    record = records.find_cluster_record(access, "job")
    assert record.submitted_at_s is None
    assert "submitted" not in str(record)
    assert "took" not in str(record)
    status = JobStatus("job", "words", Progress("map", elapsed_s=91), (), 0, None, None)
    assert "took       91 s" in str(records.find_cluster_record(access, "job"))


@pytest.mark.long
def test_submitted_job_is_listed_and_can_be_attached():
    with ServerInterface(quiet=True, slots=1) as server:
        assert server.jobs() == []
        job = server.startup(["a b"], lambda n, line: [(w, 1) for w in line.split()], count)
        (info,) = server.jobs()
        assert info.id == job.id
        assert server.attach(info.id).result(30) == {"a": 1, "b": 1}


@pytest.mark.long
@pytest.mark.real_time("results expire after a second")
def test_unfetched_results_are_deleted_after_their_ttl():
    with ServerInterface(quiet=True, slots=1) as server:
        options = Options(result_ttl_s=1)
        kept = server.startup(["a"], lambda n, line: [(line, 1)], count)
        job = server.startup(["a"], lambda n, line: [(line, 1)], count, options=options)
        eventually(lambda: job.id not in {info.id for info in server.jobs()})
        with pytest.raises(JobLostError):
            server.attach(job.id)
        assert [info.id for info in server.jobs()] == [kept.id]


def count(key, values):
    return sum(values)
