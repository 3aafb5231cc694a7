"""Skipped input causes one warning at the user's source line, however the results are fetched."""

import asyncio
import warnings

import pytest

from map_reduce import Csv, Options, reducers
from map_reduce.client.reporting.notebook import JobCard
from map_reduce.errors import MapReduceWarning
from map_reduce.util.user_warnings import warn

pytestmark = pytest.mark.long

SKIP = Options(on_bad_record="skip")
PRICES = ["2.50"] * 137 + ["3"] * 263


def only_warning(run):
    """Assert that ``run`` warns exactly once, from this file, and return the message."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", MapReduceWarning)
        run()
    (warning,) = (each for each in caught if each.category is MapReduceWarning)
    assert warning.filename == __file__
    return str(warning.message)


def to_pair(number, text):
    return [("sum", int(text))]


async def awaited(job):
    return await job


async def gathered(job):
    return await asyncio.gather(job)


PIPELINE_ACTIONS = {
    "collect": lambda items, folder: items.collect(),
    "iterate": lambda items, folder: list(items),
    "take": lambda items, folder: items.take(200),
    "top": lambda items, folder: items.top(2),
    "take of a sort": lambda items, folder: items.sort().take(2),
    "take of a group": lambda items, folder: items.distinct().take(2),
    "count": lambda items, folder: items.count(),
    "to_arrow": lambda items, folder: items.to_arrow(),
    "save": lambda items, folder: items.save(folder),
    "await": lambda items, folder: asyncio.run(awaited(items.start())),
    "gather": lambda items, folder: asyncio.run(gathered(items.start())),
}

JOB_ACTIONS = {
    "result twice": lambda job, folder: (job.result(), job.result()),
    "stream": lambda job, folder: list(job.stream()),
    "save": lambda job, folder: job.save(folder),
    "broadcast": lambda job, folder: job.broadcast(),
}


@pytest.mark.long
@pytest.mark.parametrize("action", PIPELINE_ACTIONS)
def test_every_pipeline_action_warns_about_skipped_records(server, tmp_path, action):
    items = server.read(PRICES, options=SKIP).map(int)
    text = only_warning(lambda: PIPELINE_ACTIONS[action](items, tmp_path / "out"))
    assert text.startswith("137 bad records were skipped")
    assert "ValueError (137 times), for example at item 0, in step 1" in text
    assert "invalid literal" in text
    assert "bad_records()" in text


@pytest.mark.parametrize("action", JOB_ACTIONS)
def test_every_result_accessor_warns_about_skipped_records(server, tmp_path, action):
    job = server.startup(PRICES, to_pair, reducers.sum, options=SKIP)
    text = only_warning(lambda: JOB_ACTIONS[action](job, tmp_path / "out"))
    assert text.startswith("137 bad records were skipped")
    assert server.record(job.id).warnings == (text,)


@pytest.mark.long
def test_downstream_job_warns_about_records_skipped_upstream(server):
    first = server.startup(PRICES, to_pair, reducers.sum, options=SKIP)
    assert only_warning(lambda: server.read(first).collect()).startswith("137 bad records")


@pytest.mark.long
def test_take_warns_once_with_total_number_of_skipped_records(server):
    texts = iter(["x"] * 5000 + ["1"])
    items = server.read(texts, options=SKIP).map(int)
    assert only_warning(lambda: items.take(1)).startswith("5,000 bad records were skipped")


@pytest.mark.long
@pytest.mark.parametrize("cache", [False, True])
def test_most_frequent_error_is_computed_over_all_bad_records(server, cache):
    options = Options(on_bad_record="skip", cache=cache)
    items = server.read(["x"] * 120 + [None] * 300 + ["1"], options=options).map(int).distinct()
    for _ in range(1 + cache):
        assert "most frequent error is TypeError (300 times)" in only_warning(items.collect)


@pytest.mark.long
def test_warning_starts_with_notice_if_every_record_failed(server):
    def job(*functions, **limits):
        options = Options(on_bad_record="skip", **limits)
        return server.startup(["a", "b"], *functions, options=options).result

    texts = server.read(["a", "b"], options=SKIP)
    for run in (
        job(to_pair, reducers.sum),
        job(to_pair, reducers.sum, concurrency=2),
        texts.map(int).collect,
        texts.map(int).distinct().count,
        texts.distinct().map(int, concurrency=2).collect,
        lambda: texts.map(int).take(1),
    ):
        assert only_warning(run).startswith("every record that was tried failed: 2 bad")
    no_keys = job(lambda number, text: [(text, text)], lambda key, texts: int(key))
    assert only_warning(no_keys).startswith("every key that was tried failed: 2 keys were")
    filtered = texts.filter(lambda text: text == "a").map(int)
    for run in (filtered.collect, job(lambda n, text: to_pair(n, text) if n else [], reducers.sum)):
        assert only_warning(run).startswith("every record failed or produced no item")


@pytest.mark.long
def test_bad_records_stay_available_when_warning_is_raised_as_error(server):
    job = server.read(PRICES, options=SKIP).map(int).start()
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        assert len(job.bad_records()) == 137
        with pytest.raises(MapReduceWarning, match="137 bad records"):
            job.result()
        assert server.read(["1"], options=SKIP).map(int).collect() == [1]
    job.release()


@pytest.mark.long
@pytest.mark.parametrize("cache", [False, True])
def test_same_warning_from_many_tasks_is_raised_once(server, tmp_path, cache):
    for number in range(5):
        (tmp_path / f"{number}.csv").write_text(f"n\n{number}\n")
    rows = server.read(Csv(tmp_path / "*.csv"), options=Options(cache=cache))
    rows = rows.map(lambda row: warn(f"row {row['n']} is odd", subject="odd rows"))
    for _ in range(1 + cache):
        job = rows.start()
        text = only_warning(job.result)
        assert "is odd" in text
        assert server.record(job.id).warnings == (text,)


def test_submission_warning_is_raised_once_and_recorded(server, tmp_path):
    (tmp_path / "a.txt").write_text("a\n")
    (tmp_path / "_temporary").mkdir()
    (tmp_path / "_temporary/b.txt").write_text("b\n")
    pattern, jobs = str(tmp_path / "**/*.txt"), []

    def run_job():
        jobs.append(server.startup(pattern, lambda number, line: [(line, 1)], reducers.sum))
        jobs[-1].result()

    def run_pipeline():
        jobs.append(server.read(pattern).distinct().start())
        jobs[-1].result()

    for run in (run_job, run_pipeline):
        text = only_warning(run)
        record = server.record(jobs[-1].id)
        assert record.warnings == (text,)
        assert text in str(record)


@pytest.mark.long
def test_notebook_card_shows_skipped_records_warning(server):
    job = server.read(PRICES, options=SKIP).map(int).start()
    job.bad_records()
    card = JobCard(job.name, "", job._monitor.status, job._preview, ())
    assert "137 bad records were skipped" in card.html()[0]
    job.release()
