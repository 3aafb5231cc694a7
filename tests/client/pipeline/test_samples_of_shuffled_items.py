"""A seeded sample chooses the same items, whichever order a shuffle has given them."""

from dataclasses import dataclass

import pytest

from map_reduce import Options, reducers
from map_reduce.errors import MapError
from map_reduce.scheduling.jobs import partitioning, stages

NUMBERS = [*range(120), *range(40)]


@dataclass(frozen=True)
class Label:
    number: int


def list_members(group):
    return group[1]


def group_and_expand(items):
    return items.group_by(lambda number: number % 3).flat_map(list_members)


def join_labels(numbers, **arguments):
    pairs = numbers.join(numbers.distinct(), on=lambda number: number, **arguments)
    return pairs.map(lambda pair: pair[0])


PIPELINES = {
    "distinct": lambda numbers: numbers.distinct().persist(),
    "equal items": lambda numbers: numbers.distinct().map(lambda n: Label(n % 7)).persist(),
    "counts": lambda numbers: numbers.count_by().filter(bool).persist(),
    "aggregate": lambda numbers: numbers.aggregate({"n": abs}, c=reducers.count).persist(),
    "join": lambda numbers: join_labels(numbers, how="outer").persist(),
    "probed shuffle": lambda numbers: (
        numbers.distinct().join(numbers, on=abs, how="semi").persist()
    ),
    "twice": lambda numbers: numbers.distinct().persist().sample(0.9, seed=2).persist(),
    "batches": lambda numbers: numbers.distinct().persist().map_batches(list, 7),
    "groups": lambda numbers: group_and_expand(numbers.distinct()),
    "groups of a join": lambda numbers: group_and_expand(join_labels(numbers, how="outer")),
    "groups of ties": lambda numbers: group_and_expand(numbers.distinct().sort(lambda n: n % 2)),
    "groups after persist": lambda numbers: group_and_expand(numbers.distinct().persist()),
    "lists from a reducer": lambda numbers: (
        numbers.distinct()
        .map(lambda number: (number % 3, number))
        .reduce_by_key(lambda _, values: [*values])
        .flat_map(list_members)
    ),
}


def use_other_cluster(monkeypatch):
    """Make shuffles and joins run as on a cluster with more workers and less memory."""
    monkeypatch.setattr(partitioning, "PARTITIONS_PER_SLOT", 3)
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 0)


def choose(items):
    return items.sample(0.5, seed=1).collect()


@pytest.mark.parametrize(
    "name", ["distinct", *(pytest.param(name, marks=pytest.mark.long) for name in [*PIPELINES][1:])]
)
def test_sample_does_not_depend_on_cluster_or_first_action(read, monkeypatch, name):
    first = PIPELINES[name](read(NUMBERS))
    expected = choose(first)
    first_order = first.collect()
    use_other_cluster(monkeypatch)
    second = PIPELINES[name](read(NUMBERS))
    assert second.collect() != first_order
    assert sorted(choose(second), key=repr) == sorted(expected, key=repr)
    assert 30 < len(expected) < 110


@pytest.mark.long
def test_sample_keeps_order_of_persisted_items_and_runs_no_step_again(read, calls):
    kept = read(NUMBERS).distinct().map(calls.wrap("map")).persist()
    stored = kept.collect()
    chosen = choose(kept)
    assert chosen == [number for number in stored if number in chosen]
    assert {*choose(kept.limit(20))} < {*stored[:20]}
    assert calls.count("map") == len(stored)


@pytest.mark.long
@pytest.mark.parametrize("name", ["distinct", "counts"])
def test_samples_with_same_seed_before_and_after_persist_are_independent(read, name):
    half = PIPELINES[name](read(NUMBERS)).sample(0.5, seed=1).persist()
    assert 10 < len(choose(half)) < half.count() - 10


@pytest.mark.long
def test_items_without_duplicates_get_the_same_seed_paths_without_a_shuffle(read):
    unique = read(NUMBERS).distinct()
    kept = unique.persist()
    assert choose(kept) == choose(unique.map(int).persist())
    assert "shuffle" not in kept.sample(0.5).explain()


@pytest.mark.long
def test_error_after_sample_of_persisted_items_shows_only_the_item(read):
    kept = read(["x"]).distinct().map(str).persist()
    with pytest.raises(MapError, match=r"at item 0 \(counted from 0\): 'x'"):
        kept.sample(1).map(int).collect()


@pytest.mark.long
def test_adding_sample_does_not_repeat_cached_calls_for_groups(read, calls):
    groups = read(NUMBERS, options=Options(cache=True)).distinct().group_by(lambda n: n % 3)
    members = groups.map(calls.wrap("call"), retry=1).flat_map(list_members)
    members.collect()
    choose(members)
    assert calls.count("call") == 3


@pytest.mark.long
def test_equal_persisted_items_are_sampled_independently(read):
    assert 30 < len(choose(read(NUMBERS).distinct().map(bool).persist())) < 90


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "prepare"),
    [
        (None, lambda numbers: numbers.filter(bool)),
        (None, lambda numbers: numbers.distinct().sort()),
        (None, lambda numbers: numbers.distinct().limit(50).sample(0.9, seed=2)),
        (None, lambda numbers: join_labels(numbers, broadcast=True)),
        (None, lambda numbers: join_labels(numbers, how="left")),
        (None, lambda numbers: numbers.join(numbers.count_by(), left_on=abs, right_on=0)),
        (None, lambda numbers: numbers.count_by().join(numbers, left_on=0, right_on=abs)),
        (1, lambda numbers: numbers.distinct()),
    ],
)
def test_persisted_items_in_fixed_order_are_sampled_like_a_list(read, seed, prepare):
    kept = prepare(read(NUMBERS, options=Options(seed=seed))).persist()
    assert choose(kept) == choose(read(kept.collect()))


@pytest.mark.long
def test_sample_after_join_that_is_too_large_to_broadcast_ignores_partitions(read, monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 0)
    expected = choose(join_labels(read(NUMBERS)).persist())
    use_other_cluster(monkeypatch)
    assert sorted(choose(join_labels(read(NUMBERS)).persist())) == sorted(expected)


@pytest.mark.long
@pytest.mark.workers
def test_sample_of_persisted_items_with_a_marker_is_the_same_in_each_action(read):
    missing = object()
    kept = read(NUMBERS).map(lambda number: (number, missing)).distinct().persist()
    assert choose(kept) == choose(kept)


@pytest.mark.long
def test_seed_option_fixes_order_of_items_that_were_persisted_without_it(read, monkeypatch):
    def run():
        kept = read(NUMBERS).distinct().persist()
        kept.count()
        return read(kept, options=Options(seed=1)).sample(0.5).collect()

    expected = run()
    use_other_cluster(monkeypatch)
    assert run() == expected
