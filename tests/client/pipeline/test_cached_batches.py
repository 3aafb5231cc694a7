"""Which batches a cached ``map_batches`` step with call limits has to recompute."""

import json

import pytest
from expected_warnings import may_start_over
from releases import Versions

from map_reduce import Options, counter
from map_reduce.errors import ConfigError, MapError

pytestmark = pytest.mark.long

TEXTS = [f"review {number}" for number in range(600)]
EDITED = ["new 1", *TEXTS[:300], "new 2", *TEXTS[300:500], *TEXTS[501:]]


@pytest.fixture
def embed(read, tmp_path):
    """Return a helper that runs a step on strings, checks it, and returns the batches sent."""
    log, path = tmp_path / "sent", tmp_path / "texts.txt"

    def upper(batch):
        with open(log, "a") as file:
            file.write(json.dumps(batch) + "\n")
        counter("texts").add(len(batch))
        return [text.upper() for text in batch]

    def run(texts, *, as_file=False, cache=True, seed=None, **arguments):
        log.write_text("")
        path.write_text("".join(f"{text}\n" for text in texts))
        items = read(path if as_file else texts, options=Options(cache=cache, seed=seed))
        job = items.map_batches(upper, 10, **arguments).start()
        assert list(job.result()) == [text.upper() for text in texts]
        assert job.counters["texts"] == len(texts)
        return [json.loads(line) for line in log.read_text().splitlines()]

    return run


@pytest.mark.long
@pytest.mark.parametrize("as_file", [False, True])
def test_editing_input_recomputes_only_a_few_batches(embed, as_file):
    sizes = sorted(map(len, embed(TEXTS, as_file=as_file, concurrency=4)))
    assert 5 <= sizes[1] <= sizes[-1] <= 10
    assert 3 <= len(embed(EDITED, as_file=as_file, concurrency=4)) <= 12


@pytest.mark.long
def test_batches_are_full_without_a_cache(embed):
    assert {*map(len, embed(TEXTS, cache=False, per_item=True))} == {10}


@pytest.mark.long
@pytest.mark.parametrize("arguments", [{}, {"concurrency": 4, "seed": 1}], ids=["plain", "seed"])
@may_start_over
def test_only_new_items_are_sent(embed, arguments):
    embed(TEXTS, per_item=True, **arguments)
    assert sorted(embed(EDITED[::-1], per_item=True, **arguments)) == [["new 1"], ["new 2"]]


@pytest.mark.long
@may_start_over
def test_per_item_mode_reuses_results_cached_for_whole_batches(embed):
    embed(TEXTS, concurrency=4)
    assert embed(TEXTS, per_item=True, concurrency=4) == []
    assert embed(TEXTS[::-3], per_item=True) == []


@pytest.mark.long
def test_dataframe_rows_are_cached_individually(read, calls):
    pytest.importorskip("pandas")
    double = calls.wrap("double", lambda frame: frame.assign(twice=2 * frame["n"]))
    for numbers in ([1, 2, 3], [3, 1]):
        rows = read([{"n": n} for n in numbers], options=Options(cache=True))
        doubled = rows.map_batches(double, format="pandas", per_item=True)
        assert doubled.collect() == [{"n": n, "twice": 2 * n} for n in numbers]
    assert calls.count("double") == 1


def test_take_processes_only_one_batch(read, calls):
    steps = read(TEXTS, options=Options(cache=True)).map_batches(calls.wrap("ask"), 10, retry=2)
    assert steps.take(3) == TEXTS[:3]
    assert calls.count("ask") == 1


@pytest.mark.long
def test_wrong_number_of_results_raises_without_a_retry(read, calls):
    short = calls.wrap("short", lambda batch: batch[1:])
    with pytest.raises(MapError, match=r"got 3 items and returned 2.*\n.*map_batches\(noted\)"):
        read([1, 2, 3]).map_batches(short, per_item=True, retry=2).start().result()
    assert calls.count("short") == 1
    with pytest.raises(ConfigError, match="per_item must be True or False, got 'yes'"):
        read([1]).map_batches(short, per_item="yes")


COUNT_SENT = """
import sys
from map_reduce import Options, ServerInterface

def measure(batch):
    with open("sent", "a") as file:
        file.write("x" * len(batch))
    return [len(text) for text in batch]

with ServerInterface(slots=1, quiet=True) as server:
    texts = server.read([f"review {n}" for n in range(100)], options=Options(cache=True))
    for arguments in ({}, *({name: True} for name in sys.argv[1:])):
        texts.map_batches(measure, 10, concurrency=2, **arguments).collect()
print(len(open("sent").read()))
"""


@pytest.mark.long
def test_batches_cached_by_earlier_release_are_not_recomputed(tmp_path):
    versions = Versions(tmp_path)
    assert versions.script("0.3.0", COUNT_SENT) == "100"
    assert versions.script(None, COUNT_SENT, "per_item") == "100"
