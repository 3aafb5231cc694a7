"""Each copy of a random generator gets its own seed, unless the script has seeded it."""

import copy
import functools
import random
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from map_reduce import per_worker, reducers
from map_reduce.errors import MapError
from map_reduce.pickling import generators

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

LONG_SEED = int("5e" * 16, 16)


def hide_generators(make):
    """Return a function that draws from generators in all the places that a function can use."""
    closed, shared, cached = make(), make(), make()
    holder = SimpleNamespace(rng=make())
    table = [{"rng": make()}, make(), make()]
    array = np.array([make()], dtype=object)
    get_shared = per_worker(lambda: shared)
    get_cached = functools.cache(lambda: cached)

    def draw(_, given, default=make(), method=make().random):  # noqa: B008
        found = closed, holder.rng, table[0]["rng"], *table[1:], array[0], given, default
        return [one.random() for one in (*found, get_shared(), get_cached())] + [method()]

    return functools.partial(draw, given=make())


@pytest.mark.workers
def test_copies_of_unseeded_generators_draw_different_numbers(server):
    functions = [
        *map(hide_generators, (random.Random, np.random.default_rng, np.random.RandomState))
    ]

    def draw(item):
        return [number for function in functions for number in function(item)]

    # Each run loads its own copies, so a second run stands for a second worker.
    rows = []
    for _ in range(2):
        rows += server.map(draw, [0])
        rows += server.read([0]).map(draw).collect()
        rows += server.startup([0], lambda _, n: [(0, draw(n))], reducers.first).result().values()
    assert len({number for row in rows for number in row}) == 6 * 33


@pytest.mark.workers
def test_seeded_generators_and_streams_for_items_keep_their_numbers(server):
    restored = np.random.default_rng()
    restored.bit_generator.state = np.random.default_rng(1).bit_generator.state
    kinds = np.random.PCG64, np.random.MT19937, np.random.Philox
    templates = [
        random.Random("text"),
        random.Random("a long prompt " * 100),
        np.random.RandomState(1),
        np.random.default_rng(1 << 200),
        np.random.default_rng(0x8C3C010CB4754C905776BDAC5EE7501),
        np.random.Generator(np.random.PCG64(LONG_SEED)),
        restored,
        *np.random.default_rng(0x8C3C010CB4754C905776BDAC5EE7501).spawn(2),
        *(np.random.Generator(kind(1).jumped(2)) for kind in kinds),
    ]

    # A list of several generators would keep them in any case.
    separate = [[one] for one in templates]

    def draw(_):
        return [copy.deepcopy(one).random() for [one] in separate]

    assert [*server.map(draw, [0])] == [draw(0)]


@pytest.mark.workers
@pytest.mark.skipif(sys.platform != "linux", reason="the proof needs Linux")
@pytest.mark.parametrize("is_spawned", [False, True])
def test_shared_generator_that_keeps_its_state_stops_the_run(server, is_spawned):
    rng = np.random.default_rng().spawn(1)[0] if is_spawned else np.random.default_rng(LONG_SEED)
    with pytest.raises(MapError, match="depends on the items before it"):
        [*server.map(lambda _: rng.random(), range(400))]


@pytest.mark.parametrize("kind", ["PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64"])
def test_unseeded_bit_generator_is_recognized_after_draws(kind):
    generator = np.random.Generator(getattr(np.random, kind)())
    generator.random(5000)
    assert generators.needs_new_seed(generator)
    twin = copy.deepcopy(generator)
    assert generators.renew_seed(twin).random() != generator.random()


@pytest.mark.workers
def test_generators_in_objects_of_a_module_get_new_seeds(server, tmp_path, monkeypatch):
    (tmp_path / "dice_module.py").write_text(
        "import random, types\n"
        "DICE = types.SimpleNamespace(rng=random.Random())\n"
        "class Die: rng = random.Random()\n"
        "EXTRA = []\n"
        "def roll(_): return DICE.rng.random(), Die.rng.random(), EXTRA[0].random()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    import dice_module

    try:
        dice_module.EXTRA.append(random.Random())
        rows = [row for _ in range(2) for row in server.map(dice_module.roll, [0])]
    finally:
        del sys.modules["dice_module"]
    assert len({number for row in rows for number in row}) == 6


@pytest.mark.workers
def test_generators_for_items_keep_seeds_that_look_like_the_systems(server):
    streams = {f"text {n}": random.Random(f"{n}" * 3000) for n in range(3)}
    streams |= {f"hash {n}": np.random.default_rng(3**80 + n) for n in range(3)}
    drawn = [*server.map(lambda name: streams[name].random(), [*streams])]
    assert drawn == [stream.random() for stream in streams.values()]
