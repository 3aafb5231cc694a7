"""With a seed, results depend only on the script and its input."""

import os
import random
import warnings
from email.utils import make_msgid
from functools import partial

import numpy as np
import pytest

from map_reduce import (
    Cache,
    Csv,
    Files,
    Options,
    ServerInterface,
    Source,
    counter,
    maps,
    per_worker,
    reducers,
)
from map_reduce.errors import ConfigError, MapError, MapReduceWarning

pytestmark = [
    pytest.mark.workers,
    pytest.mark.long,
    pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning"),
]

SEED = Options(seed=42)

IN_A_GLOBAL = np.random.default_rng(1)


@pytest.fixture(scope="module")
def servers(worker_server, tmp_path_factory):
    """Servers with one, two and three workers. The last has a separate cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MR_CACHE_FOLDER", str(tmp_path_factory.mktemp("cache")))
        with (
            ServerInterface(slots=1, quiet=True) as one,
            ServerInterface(slots=3, quiet=True) as three,
        ):
            yield one, worker_server, three


def draw(item):
    return random.random(), np.random.random()


def draw_several(item):
    for _ in range(3):
        yield random.random()


def draw_for_batch(items):
    return np.random.random(len(items)).tolist()


def flat(value):
    """All floats in a result."""
    if isinstance(value, dict):
        return flat([*value.values()])
    if isinstance(value, list | tuple):
        return [number for part in value for number in flat(part)]
    return [value] if isinstance(value, float) else []


def write_project(folder):
    """Two files of the same name and content, with many equal rows."""
    for part in ("a", "b"):
        (folder / part).mkdir(parents=True)
        rows = "".join(f"u{number % 37},{number % 5}\n" for number in range(300))
        (folder / part / "rows.csv").write_text(f"user,n\n{rows}")
    return Csv(folder / "*" / "rows.csv")


def everywhere(servers, tmp_path, run, seed=42):
    """Return the result of ``run``, which must be equal across servers, folders and options."""
    here, there = write_project(tmp_path / "here"), write_project(tmp_path / "over" / "there")
    one, two, three = servers
    result = run(one, here, Options(seed=seed))
    assert run(two, there, Options(seed=seed, on_bad_record="skip")) == result
    for _ in ("stored", "reused"):
        assert run(three, there, Options(seed=seed, cache=True)) == result
    return result


PIPELINES = {
    "two steps": lambda rows: rows.map(draw).map(lambda row: (row, draw(row))),
    "flat_map": lambda rows: rows.flat_map(draw_several).rebalance().map(lambda x: (x, draw(x))),
    "branches": lambda rows: (
        rows.map(draw).concat(rows.map(draw)).concat(rows.concat(rows).map(draw))
    ),
    "groups of groups": lambda rows: (
        rows.group_by("user")
        .flat_map(lambda group: [(at % 3, random.random()) for at in range(len(group[1]))])
        .reduce_by_key(lambda key, values: (values, draw(key)))
    ),
    "join": lambda rows: (
        rows.join(rows.distinct("user"), on="user").map(draw).distinct().sort(lambda _: 0)
    ),
    "random keys": lambda rows: rows.sort(draw).count_by(lambda _: random.randrange(50)).map(draw),
    "batches": lambda rows: rows.count_by("user").concat(rows).map_batches(draw_for_batch, 64),
    "calls": lambda rows: rows.distinct("user").map(draw, retry=2).sample(0.5),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_pipeline_random_numbers_are_unique_and_same_in_every_setup(servers, tmp_path, name):
    def run(server, files, options):
        return PIPELINES[name](server.read(files, options=options)).collect()

    numbers = flat(everywhere(servers, tmp_path, run))
    assert len(set(numbers)) == len(numbers) > 10


@pytest.mark.slow
@pytest.mark.parametrize("retry", [None, 2])
def test_job_random_numbers_are_unique_and_same_in_every_setup(servers, tmp_path, retry):
    def run(server, files, options):
        options = Options(options.on_bad_record, cache=options.cache, seed=42, retry=retry)
        with server.dataset(range(50)) as numbers:
            job = server.startup(
                [files, numbers, numbers],
                lambda _, row: [(random.randrange(9), draw(row))],
                lambda key, values: (value for value in (values, draw(key))),
                options=options,
            )
            return job.result()

    numbers = flat(everywhere(servers, tmp_path, run))
    assert len(set(numbers)) == len(numbers) == 2 * (600 + 100 + 9)


SAMPLES = {
    "files": lambda rows: rows.sample(0.3, seed=1),
    "distinct": lambda rows: rows.map(lambda row: row["user"]).distinct().sample(0.5, seed=1),
    "equal counts": lambda rows: rows.count_by("user").map(lambda pair: pair[1]).sample(0.5, 1),
    "join": lambda rows: rows.join(rows.distinct("user"), on="user").sample(0.3, seed=1),
    "batches": lambda rows: rows.count_by("user").map_batches(list, 5).sample(0.5, seed=1),
}


@pytest.mark.parametrize("name", SAMPLES)
def test_sample_is_reproducible_without_seed_option(servers, tmp_path, name):
    def run(server, files, options):
        return sorted(SAMPLES[name](server.read(files, options=options)).collect(), key=repr)

    assert 5 < len(everywhere(servers, tmp_path, run, seed=None)) < 300


def test_a_sample_is_the_same_for_every_action(read):
    numbers = read(range(40), options=SEED).flat_map(lambda n: range(10 * n, 10 * n + 10))
    test = numbers.sample(0.2)
    chosen = test.collect()
    rest = numbers.join(test, on=lambda n: n, how="anti").collect()
    assert sorted(chosen + rest) == [*range(400)]
    assert test.take(5) == chosen[:5]
    assert test.top(3) == chosen[:-4:-1]


def test_sample_of_bare_path_is_the_same_for_two_steps_that_name_columns(read, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("id,x\n" + "".join(f"{number},0\n" for number in range(60)))
    chosen = read(path, options=SEED).sample(0.5)
    ids = chosen.select("id")
    assert ids.join(chosen.select("id", "x"), on="id").count() == ids.count()


@pytest.mark.parametrize("step", [lambda items: items.sample(0.5), lambda items: items.map(draw)])
def test_step_keeps_its_numbers_when_a_similar_branch_is_added(read, step):
    numbers = read(range(40), options=SEED)
    second = step(numbers)
    both = step(numbers).map(lambda n: [n]).concat(second)
    both.explain()
    alone = second.collect()
    together = both.collect()
    assert together[-len(alone) :] == alone
    assert together[: -len(alone)] != [[n] for n in alone]
    assert both.collect() == together


def test_cached_calls_whose_numbers_a_similar_branch_would_change_are_rejected(read):
    def run(function):
        numbers = read(range(3), options=Options(seed=42, cache=True))
        second = numbers.map(function, retry=1)
        second.collect()
        return numbers.map(function, retry=1).concat(second).collect()

    assert run(str) == [*"012012"]
    with pytest.raises(ConfigError, match=r"other random numbers.*persist\(\)"):
        run(draw)


def test_reader_of_a_source_is_seeded_for_each_part(servers):
    def simulate(count):
        for _ in range(count):
            yield random.random(), np.random.random(), unseeded.random()

    unseeded = random.Random()
    source = Source([3, 3], simulate)
    records = servers[0].read(source, options=SEED).collect()
    assert len({number for record in records for number in record}) == 18
    with ServerInterface("inline") as inline:
        for server in (servers[2], inline):
            with_step = server.read(source, options=SEED).map(lambda one: (one, draw(one)))
            assert [record for record, _ in with_step.collect()] == records
    read = servers[1].read
    assert read(source, options=SEED).take(4) == records[:4]
    assert read(source, options=SEED).map(tuple, concurrency=2).collect() == records
    assert read(source, options=Options(seed=1)).collect() != records
    job = servers[1].startup(source, lambda _, one: [(one, 1)], reducers.sum, options=SEED)
    assert set(job.result()) == set(records)


def test_cached_records_of_a_source_depend_on_the_seed(read):
    source = Source([0], lambda part: [random.random()], version=lambda part: 1)
    first, second = (read(source, options=Options(seed=n, cache=True)).collect() for n in (1, 2))
    assert first != second


def test_readers_keep_their_explicit_seeds_and_differ_from_each_other(read):
    own = [random.Random(0)]
    assert read(Source([0], lambda part: [own[part].random()]), options=SEED).collect() == [
        random.Random(0).random()
    ]
    sources = Source([0], lambda _: [random.random()]), Source([0], lambda _: [random.random()])
    assert len(set(read([*sources], options=SEED).collect())) == 2


@pytest.mark.parametrize("module", [random, np.random], ids=["random", "numpy"])
def test_concurrent_calls_that_draw_stop_the_run(server, module):
    options = Options(seed=1, on_bad_record="skip")
    numbers = server.read(range(4), options=options)
    for run in (
        numbers.map(lambda _: module.random(), concurrency=2, retry=3).collect,
        numbers.map_batches(lambda _: [module.random()], concurrency=2).collect,
        lambda: [
            *server.map(lambda _: module.random(), [1], concurrency=2, default=0, options=SEED)
        ],
    ):
        with pytest.raises(MapError, match="its calls run concurrently"):
            run()


def test_concurrent_calls_can_use_random_delays_between_steps_that_draw(read):
    def call(number):
        # This package draws from `random`, as HTTP clients do before a retry.
        make_msgid(domain="example")
        return number

    def run(function, **limits):
        numbers = read(range(30), options=SEED).map(draw)
        return numbers.map(function, **limits).map(draw).collect()

    assert run(call, concurrency=4) == run(call, concurrency=1)
    assert len(run(lambda _: random.SystemRandom().random(), concurrency=4)) == 30


def test_only_the_crashing_item_of_a_shuffled_record_is_skipped(read):
    def check(batch):
        return os._exit(1) if 7 in batch else batch

    numbers = read([30], options=Options(on_bad_record="skip:1"))
    shuffled = numbers.flat_map(lambda count: random.sample(range(count), count))
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        kept = shuffled.map_batches(check, size=8).collect()
    assert sorted(kept) == [number for number in range(30) if number != 7]


def test_input_that_names_a_file_twice_is_rejected_if_it_needs_seeds(read, letters):
    assert read(Files(letters, letters), options=SEED).count() == 6
    with pytest.raises(ConfigError, match=r"letters.txt twice.*two inputs"):
        read(Files(letters, letters), options=SEED).map(draw).collect()
    assert len(set(read([Files(letters), Files(letters)], options=SEED).map(draw).collect())) == 6


def test_similar_branches_that_cannot_draw_do_not_warn(read):
    numbers = read(range(9), options=SEED)
    second = numbers.map(abs).sample(0.5, seed=1)
    chosen = second.collect()
    assert numbers.map(abs).sample(0.5, seed=1).concat(second).collect() == 2 * chosen


@pytest.mark.slow
def test_random_numbers_for_job_results_do_not_depend_on_server(servers):
    def run(server):
        counts = server.startup(range(3000), lambda _, n: [(f"k{n % 99}", 1)], reducers.sum)
        in_job = server.startup(
            counts, lambda key, _: [(key, draw(key))], reducers.first, options=SEED
        )
        return server.read(counts, options=SEED).map(draw).collect(), in_job.result()

    assert run(servers[0]) == run(servers[2])


@pytest.mark.slow
@pytest.mark.parametrize("cache", [True, Cache(version=1)], ids=["code", "version"])
def test_different_seed_does_not_reuse_cached_results(servers, cache):
    def run(seed):
        options, server = Options(seed=seed, cache=cache), servers[2]
        items = server.read(range(5), options=options)
        job = server.startup(range(5), lambda n, _: [(n, draw(n))], reducers.first, options=options)
        return flat([items.map(draw).collect(), items.map(draw, retry=2).collect(), job.result()])

    assert set(run(0)).isdisjoint(run(1))


def test_adding_sample_does_not_invalidate_earlier_cached_calls(servers, calls):
    items = servers[2].read(range(8), options=Options(cache=Cache(version="calls")))
    answers = items.map(calls.wrap("ask"), concurrency=2)
    assert answers.collect() == answers.sample(1).collect() == [*range(8)]
    assert calls.count("ask") == 8


def test_replay_of_failed_call_draws_same_random_numbers(read):
    def fail(item):
        raise ValueError(random.random())

    run = read([0], options=SEED).map(fail).start()
    with pytest.raises(MapError) as failed:
        run.result()
    with pytest.raises(ValueError, match=r"0\.\d+") as replayed:
        run.replay()
    assert str(replayed.value) in str(failed.value)


class Model:
    def __init__(self):
        self.noise = np.random.RandomState(5)

    def draw(self):
        return self.noise.normal()


def test_all_generators_captured_by_function_are_seeded(servers):
    def run(server):
        closed, method, bits = np.random.default_rng(), Model().draw, np.random.Philox()

        def trial(given, item, default=random.Random().gauss):  # noqa: B008
            own = closed.random(), closed.spawn(1)[0].random(), float(bits.random_raw())
            return *own, method(), given.random(), default(0, 1), IN_A_GLOBAL.random()

        function = partial(trial, np.random.Generator(np.random.SFC64()))
        return server.read([0] * 300, options=SEED).map(function).collect()

    numbers = flat(run(servers[0]))
    assert flat(run(servers[2])) == numbers
    assert len(set(numbers)) == 7 * 300


def test_per_worker_setup_does_not_affect_random_numbers_for_items(servers):
    @per_worker
    def model():
        return random.random(), np.random.default_rng()

    def trial(item):
        before = random.random()
        weight, noise = model()
        return weight, (before, noise.random(), random.random())

    one, three = (s.read(range(300), options=SEED).map(trial).collect() for s in servers[::2])
    assert one == three
    assert len({weight for weight, _ in one}) == 1
    assert len(set(flat(one))) == 1 + 3 * 300


def test_generator_created_by_async_per_worker_setup_is_seeded(read):
    @per_worker
    async def noise():
        return np.random.default_rng()

    async def trial(item):
        return (await noise()).random()

    trials = read(range(5), options=SEED).map(trial, concurrency=1)
    assert trials.collect() == trials.collect()


def test_concurrent_use_of_per_worker_generator_fails(read):
    @per_worker
    def noise():
        return np.random.default_rng(1)

    items = read(range(20), options=SEED)
    assert items.map(lambda _: noise() is None, concurrency=4).map(draw).count() == 20
    with pytest.raises(MapError, match="run concurrently"):
        items.map(lambda _: noise().random(), concurrency=4).collect()


def test_generator_reused_across_calls_warns(read):
    kept = {}

    def renew(number):
        kept["noise"] = random.Random(number)
        return kept["noise"].random()

    items = read(range(300), options=SEED)
    assert items.map(renew).count() == 300
    with pytest.warns(MapReduceWarning, match="in later ones.*per_worker"):
        items.map(lambda _: kept.setdefault("noise", random.Random(1)).random()).collect()


def test_later_steps_do_not_change_random_numbers_of_long_flat_map(read):
    many = read([0], options=SEED).flat_map(lambda _: (random.random() for _ in range(10_000)))
    assert many.filter(draw).collect() == many.collect()


def test_killed_worker_does_not_change_random_numbers(read, tmp_path):
    mark = tmp_path / "has died"

    def trial(number):
        if number == 150 and not mark.exists():
            mark.touch()
            os._exit(1)
        return draw(number)

    trials = read(range(300), options=SEED).map(trial)
    assert trials.collect() == trials.collect()
    assert mark.exists()


def test_only_bad_item_of_failed_batch_is_skipped(read):
    def invert(numbers):
        counter("items").add(len(numbers))
        return [1 / number for number in numbers]

    options = Options(seed=1, on_bad_record="skip")
    run = read(range(-10, 10), options=options).map_batches(invert, 8).start()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", MapReduceWarning)
        assert run.result() == [1 / number for number in range(-10, 10) if number]
    assert (run.skipped_total, run.counters["items"]) == (1, 19)


def test_seed_does_not_change_items_or_steps_shown_in_errors(read):
    steps = read([{"a": 1}], options=SEED).count_by("a").map(lambda pair: pair[1] / 0)
    with pytest.raises(MapError, match=r"step 2, map\(lambda\).*: \(1, 1\)"):
        steps.collect()


def test_builtin_maps_still_detect_decimal_comma_with_seed(read, tmp_path):
    (tmp_path / "prices.csv").write_text("city;price\nRome;2,5\nRome;1,25\n")
    prices = read(Files(tmp_path / "prices.csv"), options=SEED)
    pairs = prices.map(maps.fields("city", number="price")).map(tuple)
    assert pairs.reduce_by_key(reducers.sum).collect() == [("Rome", 3.75)]


def test_random_draws_that_cannot_be_seeded_warn(read):
    items = read(range(20), options=SEED)
    pairs = items.map(lambda number: (0, number))
    with pytest.warns(MapReduceWarning, match="combine draws"):
        pairs.reduce_by_key(
            lambda key, values: 0, lambda key, values: random.choice(values)
        ).count()


@pytest.mark.parametrize("seed", ["42", 1.5, True])
def test_non_integer_seed_is_rejected(seed):
    with pytest.raises(ConfigError, match="whole number"):
        Options(seed=seed)
