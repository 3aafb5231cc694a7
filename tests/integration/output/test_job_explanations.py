"""A job's summary line and ``explain()`` output, checked against known statistics."""

import json
import logging
import math
import os
import re

import pytest
from waiting import eventually, take_time

from map_reduce import ServerInterface, reducers
from map_reduce.client import explain
from map_reduce.client.cluster.jobs import list_cluster_jobs
from map_reduce.client.explain import Sizes, explain_from_metrics
from map_reduce.client.reporting import progress_bar
from map_reduce.client.reporting.formatting import format_duration, format_size
from map_reduce.errors import ConfigError, InputTypeError
from map_reduce.messages import Figures, Spread

pytestmark = pytest.mark.long

# This input is too large to be sent inline with the job.
LINES = [f"some words {number % 50}" for number in range(8000)]


def words(number, line):
    return [(word, 1) for word in line.split()]


def count(word, ones):
    return len(ones)


def hot(number, line):
    return [("hot" if number % 8 else number, f"{number:0100}")]


def pairs_of(key, value):
    return [(f"{key}", value)]


@pytest.fixture
def text(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("".join(f"{line} and more of the same\n" for line in LINES))
    return path


def test_summary_line_is_logged_or_replaces_progress_bar(server, monkeypatch, capsys, caplog):
    def slow(number, item):
        take_time(0.05)
        return [(item, 1)]

    with caplog.at_level(logging.INFO, logger="map_reduce.client"):
        job = server.startup(["a"] * 16, slow, count, name="slow")
        job.result()
        assert capsys.readouterr().err == ""
        assert f"job {job.id}: {job.report}" in caplog.text
    monkeypatch.setattr(server, "_progress", True)
    monkeypatch.setattr(progress_bar, "BAR_DELAY_S", 0.0)
    job = server.startup(["a"] * 16, slow, count, name="slow")
    job.result()
    last_line = capsys.readouterr().err.splitlines()[-1]
    assert re.fullmatch(r"16 input rows in [\d.]+ s", last_line)
    monkeypatch.setattr(progress_bar, "BAR_DELAY_S", math.inf)
    server.startup(["a"], words, count).result()
    assert not capsys.readouterr().err, "a job too short for a bar"


def test_report_shows_fraction_of_time_in_user_code(server, tmp_path):
    def slow(number, item):
        eventually((tmp_path / "gate").exists)
        take_time(0.5)
        return [(item, 1)]

    job = server.startup(["a", "b"], slow, reducers.count)
    phase = job.report.phase
    (tmp_path / "gate").touch()
    assert phase != "done"
    job.result()
    report = job.report
    assert report.user_code_share > 0.8
    assert report.reading_share + report.user_code_share + report.grouping_share == pytest.approx(1)
    assert f"% reading, {report.user_code_share:.0%} in your functions, " in str(report)
    assert report.cpu_s < report.time_s, "it slept"
    assert report.time_s >= 0.5
    assert report.speed_up == report.cpu_s / report.time_s


@pytest.mark.parametrize(
    ("figures", "shares", "advice"),
    [
        (
            Figures(9.0, 10.0, 1.0, reading_s=7.0, grouping_s=2.0),
            (0.7, 0.1, 0.2),
            "reading takes 70%",
        ),
        (
            Figures(9.0, 10.0, 1.0, reading_s=1.0, grouping_s=8.0, writing_s=7.0),
            (0.1, 0.1, 0.8),
            "writing takes 70%",
        ),
        # Statistics from an older release's history.
        (Figures(9.0, 10.0, 8.0), (None, 0.8, None), "your functions take 80%"),
    ],
)
def test_hint_names_the_activity_that_took_longest(server, figures, shares, advice):
    job = server.startup(["a"], words, count)
    job.result()
    explanation = explain_from_metrics(figures, server.record(job.id)._progress, combines=None)
    seen = explanation.reading_share, explanation.user_code_share, explanation.grouping_share
    assert seen == shares
    assert [line[: len(advice)] for line in explanation.advice] == [advice]


def test_short_job_reports_no_time_breakdown(server, monkeypatch):
    # Raise the threshold, so that the job counts as short even on a busy machine.
    monkeypatch.setattr(explain, "SAMPLED_S_MIN", 60.0)
    job = server.startup(["a"], words, count)
    job.result()
    assert job.report.user_code_share is None
    assert "too short" in str(job.report)


def test_finished_job_explains_measured_statistics(server, text):
    job = server.startup(LINES, words, count)
    job.wait()
    after = job.explain()
    report = job.report
    assert (after.kind, after.sample) == ("measured", "")
    assert after.map_tasks.count == after.splits.count > 1
    assert after.partitions.total == after.shuffled_bytes == report.shuffled_bytes > 0
    assert after.reduce_tasks.total == after.shuffled_bytes
    assert report.tasks == after.map_tasks.count + after.reduce_tasks.count == report.attempts
    assert (report.repeated, report.masters, report.replicated_bytes) == (0, 1, 0)
    assert report.stored_bytes >= after.input_bytes == after.splits.total
    assert json.loads(json.dumps(after.as_dict()))["splits"]["count"] == after.splits.count
    assert next(
        info.report for info in list_cluster_jobs(server._session) if info.id == job.id
    ).attempts
    assert sum(job.result().values()) == 3 * len(LINES)
    assert str(job.explain()).splitlines()[0] == "measured:"


def test_explain_estimates_job_from_sample_before_run(server, text):
    for data in (text, LINES, dict(enumerate(LINES)), [text, text]):
        before = server.explain(data, words, count, sample=0.5)
        job = server.startup(data, words, count)
        job.result()
        after = job.explain()
        assert before.kind == "estimated"
        assert before.input_bytes == pytest.approx(after.input_bytes, rel=0.3)
        assert before.splits.count == pytest.approx(after.splits.count, abs=1)
        assert before.shuffled_bytes >= 0.8 * after.shuffled_bytes
        assert after.reduce_tasks.count <= before.reduce_tasks_max
        assert f"{before.splits.count} split" in str(before) or "one split" in str(before)
    assert all(info.phase != "running" for info in list_cluster_jobs(server._session))


@pytest.mark.slow
def test_explain_estimates_chained_jobs_datasets_and_sorting(server, text):
    with server.dataset(LINES) as stored:
        first = server.startup(stored, words, count)
        for data in (stored, first, [first, text]):
            before = server.explain(data, pairs_of, count, sample=0.5, sort=True)
            job = server.startup(data, pairs_of, count, sort=True)
            assert len(job.result()) > 0
            after = job.explain()
            assert before.splits.count == after.splits.count
            assert before.input_bytes == pytest.approx(after.input_bytes, rel=0.3)
        assert len(first.result()) == 52, "an estimate deletes nothing"


def test_explain_warns_about_hot_key(server):
    data = list(range(40_000))
    before = server.explain(data, hot, count, sample=0.05)
    assert before.partitions.skew > 4
    assert any("one partition has" in line for line in before.advice)
    assert any("combine=" in line for line in before.advice)
    combined = server.explain(data, hot, count, lambda key, values: "y", sample=0.05)
    assert not combined.advice


def test_explain_rejects_input_that_cannot_be_sampled(server):
    with pytest.raises(InputTypeError, match="iterator"):
        server.explain(iter(LINES), words, count)
    with pytest.raises(ConfigError, match="sample"):
        server.explain(LINES, words, count, sample=2)
    with pytest.raises(ZeroDivisionError):
        server.explain(LINES, lambda number, line: 1 / 0, count)


def test_skew_is_computed_and_sizes_and_durations_are_formatted():
    assert Sizes.of(Spread(4, 8.0, 2.0, 4.0), 10).skew == 2.0
    assert Sizes.of(Spread()).skew == 0.0
    assert [format_size(n) for n in (0, 999, 1000, 12_345, 10**9)] == [
        *("0 B", "999 B", "1 kB", "12.3 kB", "1 GB")
    ]
    assert [format_duration(s) for s in (0.0125, 0.9999, 12.34, 1234)] == [
        *("12.5 ms", "1 s", "12.3 s", "1,234 s")
    ]


def test_explain_reports_uploaded_replicated_and_shuffled_bytes(local_cluster):
    items = [os.urandom(10_000) for _ in range(400)]
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server:
        run = server.read(items).sort(lambda item: item[:4]).start()
        run.wait()
        moved = run.explain()
        run.release()
    # On three nodes, input and results get two extra replicas, and intermediate data gets one.
    sizes = moved.uploaded_bytes, moved.copied_bytes, moved.shuffle_moved_bytes
    assert sizes == pytest.approx((4e6, 5 * 4e6, 4e6), rel=0.1)
