"""``limit`` returns the first items with little extra work. ``persist`` runs its steps once."""

import gc
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from map_reduce import Options, PipelineHandle
from map_reduce.client.pipeline import upstream_runs
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.errors import ConfigError
from map_reduce.job import TTL_S_MAX
from map_reduce.testing import ChaosCluster


@pytest.fixture(params=["taken", "planned"])
def either_way(request, monkeypatch):
    if request.param == "planned":
        monkeypatch.setattr(upstream_runs, "BEST_ITEMS_MAX", 0)


@pytest.mark.long
@pytest.mark.parametrize("count", [0, 1, 7000, 50_000])
def test_limit_returns_first_items(read, either_way, count):
    odd = read(range(30_000)).filter(lambda n: n % 2).limit(count)
    assert odd.map(str).collect() == [*map(str, range(1, 30_000, 2))][:count]


@pytest.mark.long
def test_step_after_limit_is_called_only_for_kept_items(read, either_way, calls):
    paid = read(range(20_000)).limit(9).map(calls.wrap("paid"), concurrency=4)
    assert paid.collect() == [*range(9)]
    assert calls.count("paid") == 9
    assert paid.filter(lambda n: n > 7).take(3) == [8]


def test_limit_on_infinite_input_processes_only_first_items(read, calls):
    endless = read(itertools.count()).map(calls.wrap("paid"), concurrency=4)
    assert endless.limit(5).count() == 5
    assert calls.count("paid") == 5


def test_step_shared_by_limit_and_another_branch_runs_once(read, calls):
    numbers = read(range(6)).map(calls.wrap("map"))
    assert numbers.limit(2).concat(numbers).collect() == [0, 1, *range(6)]
    assert calls.count("map") == 6


@pytest.mark.long
def test_limit_works_with_path_items_and_csv_rows(read, tmp_path):
    assert read(["a"]).map(Path).limit(1).collect() == [Path("a")]
    (path := tmp_path / "sales.csv").write_text("city,n\nRome,1\nRome,2\nOslo,3\n")
    assert read(path).limit(2).count_by("city").collect() == [("Rome", 2)]


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(seed=1), Options(cache=True)])
def test_limit_after_sort_discards_items_within_each_task(read, options):
    ranked = read(range(9000), options=options).sort(lambda n: n % 10, reverse=True)
    for count in (2, 4):
        handle = ranked.limit(count).start()
        assert handle.result() == [9, 19, 29, 39][:count]
        assert max(stage.items for stage in handle._monitor.status().progress.stages) < 900


@pytest.mark.long
def test_seed_makes_limit_after_count_by_deterministic(read):
    counts = read(range(300), options=Options(seed=1)).count_by(lambda n: n % 50)
    assert counts.limit(5).sort().collect() == sorted(counts.collect()[:5])
    draws = counts.limit(5).map(lambda _: random.random())
    assert draws.collect() == draws.collect()


@pytest.mark.long
def draw(item):
    return item, random.random()


def is_lucky(item):
    return random.random() < 0.8


AFTER_LIMIT = {
    "sample": (None, lambda items: items.sample(0.8, seed=1)),
    "concat": (None, lambda items: items.concat(items).sample(0.5, seed=1)),
    "nested": (None, lambda items: items.sample(0.9, seed=1).limit(20).sample(0.5, seed=1)),
    "sample with the option": (1, lambda items: items.sample(0.8)),
    "same name as an earlier step": (1, lambda items: items.filter(is_lucky).map(draw)),
}


@pytest.mark.parametrize(
    "name", ["sample", *(pytest.param(name, marks=pytest.mark.long) for name in [*AFTER_LIMIT][1:])]
)
def test_other_branch_does_not_change_random_choices_after_limit(read, name):
    seed, choose = AFTER_LIMIT[name]
    numbers = read(range(60), options=Options(seed=seed))
    first = numbers.filter(is_lucky if seed else bool)
    clean = first.concat(read(range(60, 99))).sample(0.9, seed=1)
    chosen = choose(clean.limit(50))
    expected = choose(read(clean.take(50), options=Options(seed=seed))).collect()
    assert chosen.collect() == expected
    assert clean.filter(lambda _: False).concat(chosen).collect() == expected


@pytest.mark.long
def test_cached_calls_after_shared_limit_keep_seed_paths_of_their_records(read, calls):
    numbers = read(range(40), options=Options(seed=1, cache=True)).filter(lambda n: n % 2)
    called = numbers.limit(10).map(calls.wrap("call", draw), retry=1)
    called.sample(1, seed=1).concat(numbers).collect()
    # A limit that is too large for a separate job has always kept the seed paths.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(upstream_runs, "BEST_ITEMS_MAX", 0)
        called.collect()
    assert calls.count("call") == 10


@pytest.mark.long
@pytest.mark.parametrize("is_alone_first", [False, True])
def test_sample_that_another_branch_would_change_is_rejected(read, is_alone_first):
    numbers = read(range(40), options=Options(seed=1, cache=True)).filter(lambda n: n % 2)

    def build(limited):
        alone = limited.sample(0.5).map(str, retry=1)
        both = numbers.filter(lambda _: False).concat(alone)
        return (alone, both) if is_alone_first else (both, alone)

    first, second = build(numbers.limit(10))
    second.explain()
    assert first.collect() == first.collect()
    with pytest.raises(ConfigError, match=r"sample.*other items.*persist\(\) after the limit"):
        second.collect()
    first, second = build(numbers.limit(10).persist())
    assert first.collect() == second.collect()


@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
def test_explain_of_cached_calls_after_unshared_limit_does_not_warn(read):
    numbers = read(range(9), options=Options(seed=1, cache=True))
    numbers.limit(5).sample(0.5).map(draw, retry=1).explain()


def test_step_numbers_in_errors_include_persist_and_limit(read):
    with pytest.raises(ValueError, match=r"step 5, map\(int\) at test_limit_and_persist"):
        read(["a"]).map(str).persist().map(str).limit(1).map(int).collect()


@pytest.mark.long
def test_persist_runs_once_until_it_is_released(read, calls, tmp_path):
    kept = read(range(4)).map(calls.wrap("map")).persist()
    assert "map(noted)" in kept.explain()
    assert calls.count("map") == 0
    with ThreadPoolExecutor() as pool:
        assert [*pool.map(lambda _: kept.concat(kept).count(), range(3))] == [8] * 3
    assert (kept.take(2), kept.top(1), [*kept]) == ([0, 1], [3], [0, 1, 2, 3])
    assert "".join(Path(p).read_text() for p in kept.save(tmp_path / "out")) == "0\n1\n2\n3\n"
    assert "read the items of persist()" in kept.explain()
    assert calls.count("map") == 4
    kept.release()
    kept.release()
    assert kept.collect() == [0, 1, 2, 3]
    assert calls.count("map") == 8


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(seed=1), Options(cache=True)])
def test_count_that_persists_the_items_runs_only_one_job(read, options, monkeypatch):
    numbers = read(range(100), options=options)
    pipelines = [
        (numbers.flat_map(lambda n: [n, n]), 200),
        (numbers.filter(lambda n: n < 0), 0),
        (numbers.count_by(lambda n: n % 7), 7),
        (numbers.count_by(lambda n: n % 7).filter(lambda pair: pair[0] > 1), 5),
        (numbers.sort(reverse=True), 100),
        (numbers.join(numbers.filter(lambda n: n % 2), on=int), 50),
    ]
    start = create_autospec(PipelineRunner.start, side_effect=PipelineRunner.start)
    monkeypatch.setattr(PipelineRunner, "start", start)
    for pipeline, expected in pipelines:
        kept = pipeline.persist()
        start.reset_mock()
        assert (kept.count(), start.call_count) == (expected, 1)
        assert "last run, " in kept.explain()
        # Only a job can detect that the items have been lost since then.
        assert (kept.count(), start.call_count) == (expected, 2)
        kept.release()
        assert (kept.count(), start.call_count) == (expected, 3)


@pytest.mark.long
def test_count_that_persists_the_items_warns_once_about_bad_records(read):
    kept = read(["1", "x", "3"], options=Options(on_bad_record="skip")).map(int).persist()
    with pytest.warns(UserWarning, match="skipped") as caught:
        assert kept.count() == 2
    assert len(caught) == 1


@pytest.mark.long
def test_persisted_csv_ignores_file_changes_until_released(read, tmp_path):
    (path := tmp_path / "sales.csv").write_text("city,n\nRome,1\nRome,2\n")
    kept = read(path).persist()
    assert kept.count_by("city").collect() == [("Rome", 2)]
    path.write_text("city,n\nOslo,3\n")
    assert kept.select("n").collect() == [{"n": "1"}, {"n": "2"}]
    kept.release()
    assert kept.select("n").collect() == [{"n": "3"}]


@pytest.mark.long
def test_persist_runs_again_after_a_failure(read, tmp_path):
    kept = read([1]).map(lambda _: (tmp_path / "late").read_text()).persist()
    with pytest.raises(FileNotFoundError):
        kept.collect()
    (tmp_path / "late").write_text("here")
    assert kept.collect() == ["here"]


def test_only_a_persisted_pipeline_can_be_released(read):
    with pytest.raises(ConfigError, match=r"the pipeline that persist\(\) returned"):
        read([1]).persist().map(str).release()


@pytest.mark.long
def test_persisted_items_are_released_on_garbage_collection(read, monkeypatch):
    kept, released = read([1]).persist(), threading.Event()
    kept.count()
    handle = kept._step.persisted.handle
    monkeypatch.setattr(handle, "release", lambda: (PipelineHandle.release(handle), released.set()))
    del kept
    gc.collect()
    assert released.wait(30)


@pytest.mark.long
def test_persisted_items_on_ring_ignore_ttl_and_are_released_on_close():
    with ChaosCluster(2) as cluster, cluster.server() as server:
        kept = server.read(range(5), options=Options(result_ttl_s=1)).persist()
        assert kept.sort(reverse=True).limit(2).collect() == [4, 3]
        handle = kept._step.persisted.handle
        assert handle._job.options.result_ttl_s == TTL_S_MAX
        assert not handle._monitor.is_released
    assert handle._monitor.is_released


def test_each_collect_of_persisted_items_returns_new_copies(read, calls):
    persisted = read(range(2)).map(calls.wrap("wrap", lambda n: [n])).persist()
    persisted.collect()[0].append("changed")
    assert persisted.collect() == [[0], [1]]
    assert persisted.map(len).collect() == [1, 1]
    assert calls.count("wrap") == 2
