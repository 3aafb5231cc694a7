"""Seeding of random generators in workers, and warnings about generators that stay unseeded."""

import dataclasses
import enum
import hashlib
import random
import re
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace

import pytest
from worker_fakes import fresh_process  # noqa: F401

from map_reduce.counters import Origin, providing_origins
from map_reduce.execution import inline
from map_reduce.execution.seeding import random_warnings, seeders
from map_reduce.execution.seeding.seeders import Seeder
from map_reduce.pickling import PROCESS, generators
from map_reduce.plan.places import InputPlaces, seed_path_of_key
from map_reduce.util.job_local import JobLocal, is_in_script
from map_reduce.util.running_task import running
from map_reduce.util.user_warnings import logged_warnings

SEEDER = Seeder(42, "step")
Colour = enum.Enum("Colour", "RED")


@dataclasses.dataclass
class Point:
    x: int
    note: str = dataclasses.field(compare=False)


@pytest.fixture
def job():
    state = random.getstate()
    with inline.in_script():
        yield
    inline.end_job()
    random.setstate(state)


def digest(text):
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def expect(name, call):
    """Return a generator in the state that all releases give it for this call."""
    return random.Random(int(digest(f"42 {name} {call}"), 16))


def check_generators():
    with logged_warnings(raises=False) as log:
        for check in PROCESS.rng_checks:
            check()
    return "\n".join(dict(log.as_tuple()))


def test_seed_paths_of_keys_are_stable_and_equal_for_equal_keys():
    for text, keys in {
        "'a'": ["a", enum.Enum("Letter", {"A": "a"}, type=str).A],
        "None": [None],
        "b'a'": [b"a"],
        "1/1": [1, 1.0, True, Decimal("1.0")],
        "-1f/2": [-15.5, Fraction(-31, 2)],
        "inf": [float("inf"), Decimal("inf")],
        "nan": [float("nan")],
        "(2/1,('a'))": [(2, ("a",)), [2.0, ["a"]]],
        "{1/1,8/1}": [frozenset([8, 1])],
        "{('a',1/1),('b',2/1)}": [{"b": 2, "a": 1}],
        "Point": [Point],
        "Point(1/1)": [Point(1, "a"), Point(1, "b")],
        "Colour'RED'": [Colour.RED],
        "timedelta((1/1,0/1,0/1))": [timedelta(1)],
        "Pattern(('a',20/1))": [re.compile("a")],
        "SimpleNamespace((),{('a',1/1)})": [SimpleNamespace(a=1)],
        "ellipsis'Ellipsis'": [...],
    }.items():
        assert set(map(seed_path_of_key, keys)) == {digest(text)}, text


def test_each_attempt_seeds_all_generators_and_restores_those_of_the_script():
    own = [random.Random(1), random.Random(2)]
    for _ in range(2):
        own[0].random()
        states = [generator.getstate() for generator in (random, *own)]
        with inline.in_script():
            for path in "pq":
                SEEDER.prepare(own, path)
                call = f"42 step {path}"
                assert random.random() == expect("random", call).random()
                assert {one.random() for one in own} == {
                    expect(name, call).random() for name in ("#0", "#1")
                }
            assert check_generators() == ""
        assert [generator.getstate() for generator in (random, *own)] == states
    inline.end_job()
    assert repr(seeders.HarmlessSeeder(42, "step")) == repr(SEEDER)


def test_map_is_seeded_by_origin_or_key_and_reduce_by_key(job):
    inputs = InputPlaces("/data/"), InputPlaces(by_key=True)
    seeded = seeders.SeededMap(lambda *given: (given, random.random()), SEEDER, inputs)
    key_path = digest("'k'")
    for number, path in enumerate(["7 0 a.txt", key_path]):
        with (
            running(SimpleNamespace(input=number)),
            providing_origins(lambda: Origin("/data/a.txt", 7)),
        ):
            assert seeded("k", "v") == (
                ("k", "v"),
                expect("random", f"42 step {number} {path}").random(),
            )
    reduce = seeders.SeededReduce(lambda _, values: (random.random() for _ in values), SEEDER)
    assert reduce("k", [0]) == [expect("random", f"42 step {key_path}").random()]


def test_set_up_has_its_own_seeds_and_its_generators_are_seeded_afterwards(job):
    carried, created = random.Random(1), random.Random(2)
    with seeders.seeded_set_up("unseeded") as values:
        values.append(created)
    assert created.random() == random.Random(2).random()
    SEEDER.prepare(carried, "p")
    drawn = [carried.random(), random.random()]
    for value in (created, carried):
        with seeders.seeded_set_up("model") as values:
            assert random.random() == expect("random", "the set-up model").random()
            assert carried.random() == expect("#0", "the set-up model").random()
            values.append(value)
    expected = [expect(name, "42 step p") for name in ("#0", "random")]
    assert [*drawn, carried.random(), random.random()] == [one.random() for one in expected * 2]
    assert created.random() == expect("model#0", "42 step p").random()
    SEEDER.prepare(carried, "q")
    assert created.random() == expect("model#0", "42 step q").random()


def test_generator_that_a_function_keeps_from_its_first_call_causes_a_warning(job):
    kept = []
    SEEDER.prepare(kept, "p")
    kept.append(random.Random(1))
    for path in "qr":
        SEEDER.prepare(kept, path)
    assert (check_generators(), len(PROCESS.rng_checks)) == ("", 1)
    kept[0].random()
    assert "creates a random generator in one call" in check_generators()


def test_concurrent_calls_fail_for_any_of_their_generators(job):
    carried, created = random.Random(1), random.Random(2)
    drawn = set()
    for generator in (created, carried, random, random):
        with seeders.watch_concurrent_calls(SEEDER, carried):
            state = random.getstate()
            with seeders.seeded_set_up("model") as values:
                assert random.getstate() == state
                values.append(created)
            assert SEEDER.find_concurrent_draw() is None
            drawn.add(generator.random())
            assert "calls run concurrently" in str(SEEDER.find_concurrent_draw())
    assert len(drawn) == 4
    with seeders.seeded_set_up("model"):
        assert random.random() == expect("random", "the set-up model").random()


def test_unseedable_function_is_checked_at_first_and_then_periodically(job, monkeypatch):
    monkeypatch.setattr(seeders, "CHECKED_CALLS", 3)
    own = random.Random(1)
    watched = seeders.WatchedFunction(
        lambda n: n and (own if n % 2 else random).choice([n, n]), "combine"
    )
    warned = []
    for number in range(7):
        with logged_warnings(raises=False) as log:
            assert watched(number) == number
        warned.append("combine draws random numbers" in str(log.as_tuple()))
    assert warned == [False, True, True, False, False, True, False]


def test_monitor_can_allow_a_function_to_seed_an_unseeded_generator():
    for seed, allows_seeding, expected in (
        (None, True, ""),
        (None, False, "drew"),
        (1, True, "drew"),
    ):
        generator = random.Random(seed)
        state = generator.getstate()
        PROCESS.rng_checks[:] = [
            random_warnings.RandomUseMonitor([generator], "drew", allows_seeding=allows_seeding)
        ]
        generator.seed(5)
        assert check_generators() == expected
        generator.setstate(state)
        assert check_generators() == expected


def test_unseeded_job_warns_about_lost_seeds(job, monkeypatch):
    # The real check is slow, and depends on the state that earlier tests have left.
    monkeypatch.setattr(generators, "is_seeded", lambda _: False)
    lost = random.Random(1)
    PROCESS.lost_seeds = [lost]
    for generator, note, expected in [
        (lost, "variable", "global variable"),
        (random, "random", "random.seed(…)"),
        (random, "variable", ""),
    ]:
        PROCESS.rng_checks.clear()
        random_warnings.watch_unseeded_job([note])
        generator.random()
        text = check_generators()
        assert expected in text if expected else not text


def test_inline_jobs_keep_separate_state_until_they_end():
    closed = []
    local = JobLocal(list, lambda value: closed.append((value, is_in_script())))
    for names in ("aba", "a"):
        for name in names:
            with inline.in_script(name):
                local.get().append(name)
        inline.end_job("a")
        inline.end_job("b")
    assert closed == [(["a", "a"], True), (["b"], True), (["a"], True)]
    assert not is_in_script()


def test_inline_gauge_ignores_the_memory_of_the_script(monkeypatch):
    readings = iter([5000, 5000, 6000, 6001])
    monkeypatch.setattr(inline, "choose_memory_probe", lambda: readings.__next__)
    gauge = inline.create_gauge()
    gauge.limit_growth(1000)
    gauge.limit_growth(2000)
    assert [gauge.is_over() for _ in range(3)] == [False, False, True]
