"""A run stops if it proves that a result depends on earlier items, and only then."""

import asyncio
import itertools
import os
import random
import tempfile
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
from stateful_functions import FAULTY, HARMLESS, VARYING, seen_set, with_progress
from waiting import eventually

from map_reduce import Options, ServerInterface, counter, per_worker, reducers
from map_reduce.errors import MapError, ReduceError
from map_reduce.system import confined_copy

pytestmark = [
    pytest.mark.workers,
    pytest.mark.usefixtures("unseeded_script"),
    pytest.mark.skipif(not confined_copy.is_supported(), reason="the check needs Linux"),
]

WORDS = [f"w{number * 7 % 25}" for number in range(300)]
PROOF = "depends on the items before it"


def list_cases(names):
    """Return the names as parameters. The everyday suite runs only the first."""
    first, *others = names
    return [first, *(pytest.param(name, marks=pytest.mark.long) for name in others)]


@pytest.mark.filterwarnings("ignore:a function draws from")
@pytest.mark.parametrize("name", list_cases(HARMLESS))
def test_harmless_state_gives_the_results_of_a_loop(server, name):
    assert [*server.map(HARMLESS[name](), WORDS)] == [*map(HARMLESS[name](), WORDS)]


@pytest.mark.parametrize("name", list_cases(VARYING))
def test_results_that_vary_for_other_reasons_are_not_an_error(server, name):
    assert [word for word, _ in server.read(WORDS).map(VARYING[name]()).collect()] == WORDS


@pytest.mark.parametrize("name", list_cases(FAULTY))
def test_dependence_on_earlier_items_stops_the_run(server, name):
    with pytest.raises(MapError, match=PROOF):
        server.read(WORDS).map(FAULTY[name]()).collect()


COMPUTED_SEEDS = {
    "global": lambda base: random.seed(base * 3 + 1) or random,
    "own": lambda base: random.Random(f"run {base}"),
    "numpy": lambda base: np.random.RandomState(base * 3 + 1),
}


@pytest.mark.parametrize("name", list_cases(COMPUTED_SEEDS))
def test_computed_seed_stops_the_run_if_two_workers_have_it(server, tmp_path, name):
    make = COMPUTED_SEEDS[name]
    dice = per_worker(lambda: make(40))

    def meet(word):
        (tmp_path / f"{os.getpid()}.pid").touch()
        eventually(lambda: len(os.listdir(tmp_path)) >= 2)
        return word

    with pytest.raises(MapError, match=PROOF):
        server.read(WORDS).map(meet).map(lambda _: dice().randint(1, 1000)).collect()


def yield_new(is_new):
    def keep(*arguments):
        if is_new(arguments[-1]):
            yield arguments[-1], 1

    return keep


def keep_new(is_new):
    return lambda batch: [*filter(is_new, batch)]


def read(server, **options):
    return server.read(WORDS, options=Options(**options))


def as_row(word):
    return {"word": word}


SKIP = {"on_bad_record": "skip:100%"}
USES = {
    "filter": lambda server, f: read(server).filter(f).count(),
    "skipping": lambda server, f: read(server, **SKIP).filter(f).count(),
    "seed": lambda server, f: read(server, seed=1).filter(f).count(),
    "generator": lambda server, f: read(server).flat_map(yield_new(f)).count(),
    "batches": lambda server, f: read(server).map_batches(keep_new(f), size=10).count(),
    "frames": lambda server, f: (
        read(server)
        .map(as_row)
        .map_batches(lambda frame: frame[[*map(f, frame["word"])]], size=10, format="pandas")
        .count()
    ),
    "before batches": lambda server, f: read(server, **SKIP).filter(f).map_batches(list).count(),
    "key": lambda server, f: read(server).count_by(f).collect(),
    "column": lambda server, f: (
        read(server).map(as_row).assign(is_new=lambda row: f(row["word"])).collect()
    ),
    "after a sort": lambda server, f: read(server).sort().filter(f).collect(),
    "groups": lambda server, f: (
        read(server).map_groups(str, lambda group: [f(group[0][:2])]).collect()
    ),
    "loop": lambda server, f: [*server.map(f, WORDS)],
    "loop with a default": lambda server, f: [*server.map(f, WORDS, default=None)],
    "loop with two inputs": lambda server, f: [*server.map(lambda a, b: f(a), WORDS, WORDS)],
    "job": lambda server, f: server.startup(WORDS, yield_new(f), reducers.sum).result(),
    "counting job": lambda server, f: server.startup(WORDS, yield_new(f), reducers.count).result(),
}


@pytest.mark.parametrize("use", list_cases(USES))
def test_seen_set_stops_every_kind_of_run(server, use):
    with pytest.raises((MapError, ReduceError), match=PROOF):
        USES[use](server, seen_set())


def test_error_names_step_item_and_remedies_and_is_not_retried(server, tmp_path):
    @per_worker
    def announce():
        tempfile.NamedTemporaryFile(dir=tmp_path, delete=False).close()

    numbers = itertools.count()

    def number(word):
        announce()
        return next(numbers)

    with pytest.raises(MapError) as caught:
        server.read(["same"] * 50).map(number).collect()
    for part in ("map(number)", "'same'", "distinct()", "map_groups()", '("inline")'):
        assert part in str(caught.value)
    # A retry would get a new worker.
    assert len(os.listdir(tmp_path)) <= 2


@pytest.mark.long
def test_reruns_with_the_cache_stop_too_and_inline_mode_gives_the_loops_result(server):
    for _ in range(3):
        with pytest.raises(MapError, match=PROOF):
            read(server, cache=True).filter(seen_set()).collect()
    with ServerInterface("inline") as inline:
        assert read(inline, cache=True).filter(seen_set()).collect() == WORDS[:25]


@pytest.mark.long
def test_state_that_starts_late_stops_the_run(server):
    is_new = seen_set()
    with pytest.raises(MapError, match=PROOF):
        server.read(range(20_000)).filter(lambda n: n < 12_000 or is_new(n // 2)).count()


@pytest.mark.long
def test_steps_can_pass_data_through_a_variable(server):
    pending, done = {}, []
    words = server.read(WORDS).map(lambda word: pending.update({word: len(word)}) or word)
    lengths = words.map(lambda word: done.append(word) or pending.pop(word, None))
    assert lengths.collect() == [*map(len, WORDS)]


@pytest.mark.long
def test_step_can_draw_after_another_step_or_the_job_has_set_the_seed(server):
    settings = SimpleNamespace(seed=1)

    def start(word):
        random.seed(word)

    def draw(*_):
        return settings.seed + random.random()

    assert server.read(WORDS).map(start).map(draw).collect() == [draw(start(one)) for one in WORDS]
    options = Options(seed=1)
    assert len({*server.read(WORDS, options=options).map(draw).collect()}) == len(WORDS)
    assert len({*server.map(draw, WORDS, options=options)}) == len(WORDS)
    job = server.startup(WORDS, lambda *_: [(draw(), 1)], reducers.sum, options=options)
    assert len(job.result()) == len(WORDS)


def test_divide_by_time_declares_that_state_does_not_matter(server):
    words = read(server, divide_by_time=True).filter(seen_set()).distinct()
    assert sorted(words.collect()) == sorted({*WORDS})


def test_executor_keeps_state_in_its_workers(server):
    numbers = itertools.count()
    with server.executor() as executor:
        assert len([*executor.map(lambda _: next(numbers), WORDS, chunksize=50)]) == len(WORDS)


@pytest.mark.parametrize("kind", list_cases(["plain", "open file", "call limits", "async"]))
def test_effects_happen_once(server, tmp_path, kind):
    path = tmp_path / "calls"
    descriptor = per_worker(lambda: os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT))

    @with_progress
    def send(word):
        if kind == "open file":
            os.write(descriptor(), f"{word}\n".encode())
        else:
            with open(path, "a") as file:
                print(word, file=file)

    async def send_later(word):
        await asyncio.sleep(0)
        send(word)

    limits = {"retry": 1} if kind == "call limits" else {}
    server.read(WORDS).map(send_later if kind == "async" else send, **limits).count()
    assert Counter(path.read_text().split()) == Counter(WORDS)


@pytest.mark.long
def test_mapped_file_is_written_once(server, tmp_path):
    np.zeros(200, "i8").tofile(tmp_path / "hits")
    hits = per_worker(lambda: np.memmap(tmp_path / "hits", "i8", "r+"))
    server.read(range(200)).map(with_progress(lambda at: np.add.at(hits(), at, 1))).count()
    assert np.fromfile(tmp_path / "hits", "i8").tolist() == [1] * 200


@pytest.mark.long
def test_output_and_counters_are_not_repeated(capfd):
    @with_progress
    def report(word):
        print("got", word, flush=True)
        counter("words").add(1)

    with ServerInterface(slots=2) as server:
        run = server.read(WORDS).map(report).start()
        run.result()
        assert run.counters["words"] == len(WORDS)
    assert "".join(capfd.readouterr()).count("got w") == len(WORDS)


def test_set_that_grows_on_demand_behind_a_guard_is_not_an_error(server):
    squares, limit = set(), [0]

    def is_square(number):
        while limit[0] ** 2 <= number:
            squares.add(limit[0] ** 2)
            limit[0] += 1
        return number in squares

    assert server.read(range(2000)).filter(is_square).count() == 45
