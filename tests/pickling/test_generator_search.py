"""Finding, seeding and saving random generators."""

import contextvars
import copy
import random

import pytest
from numpy.random import MT19937, PCG64, RandomState, default_rng

from map_reduce.pickling import PROCESS, generators
from map_reduce.util.job_local import SCRIPT_JOB, ScriptJob

MAKERS = {
    "Random": random.Random,
    "Generator": default_rng,
    "RandomState": RandomState,
    "RandomState with PCG64": lambda seed: RandomState(PCG64(seed)),
    "bit generator": MT19937,
}


def draw(generator):
    return generator.random_raw() if type(generator) is MT19937 else generator.random()


def test_search_follows_user_code_in_a_fixed_order(sandbox):
    source = """
    import random
    def make(name):
        generator = random.Random(0)
        generator.name = name
        return generator
    HIDDEN = make('installed')
    def use(): return HIDDEN
    class Installed: own = HIDDEN
    """
    sandbox.write({"vendor": source}, installed=True)
    head = "from vendor import make\n"
    sandbox.write({"rules": head + "B = make('k'); A = make('j')", "late": head + "A = make('l')"})
    PROCESS.files = {"late": None}
    generators._import_if_possible.cache_clear()
    main = sandbox.run("""
    import random, rules, vendor, __main__
    from vendor import make
    def outer(cell):
        def f(default=make('b'), *, keyword=make('c')):
            import late
            return cell, USED
        f.attribute = make('d')
        return f
    class Base(vendor.Installed): inherited = make('i')
    class Model(Base):
        second = make('h')
        first = make('g')
    model = Model(); model.own = make('f')
    UNUSED = make('unused')
    ignored = vendor, vendor.use, random.randint, random.SystemRandom(), (n for n in [UNUSED])
    USED = [ignored, __main__, rules, model.own, model, {'key': ({make('e')}, 2)}, 1]
    f = outer(make('a'))
    """)
    found = generators.find_generators(main.f)
    generators._import_if_possible.cache_clear()
    assert [entry.name for entry in found] == [*"abcdefghijkl"]


def test_global_generators_are_not_among_those_of_a_function():
    assert not generators.find_generators([*generators.list_global_generators().values()])
    assert [*generators.list_global_generators()] == ["random", "numpy.random"]


@pytest.mark.parametrize("make", MAKERS.values(), ids=list(MAKERS))
def test_generator_can_be_found_seeded_and_rewound(make):
    first, second = make(1), make(2)
    assert generators.find_generators([first]) == [first]
    assert generators.is_seeded(first)
    draws = set()
    for seed in (0, 1 << 31, 1 << 63, 1 << 95, 1 << 127):
        generators.set_seed(first, seed)
        generators.set_seed(second, seed)
        state = generators.get_state(first)
        draws.add(drawn := draw(first))
        assert generators.get_state(first) != state
        generators.set_state(first, state)
        assert draw(first) == draw(second) == drawn
    assert len(draws) == 5


def test_explicit_seed_is_detected_after_draws(monkeypatch):
    monkeypatch.setattr(generators, "_seed_check_cache", {})
    monkeypatch.setattr(generators, "_TWISTS_MAX", 8)
    entropy = random.Random(0).getrandbits(624 * 32)
    for seed in (0, entropy, "text", entropy >> 592 * 32):
        generator = random.Random(seed)
        fresh = copy.copy(generator)
        for _ in range(2):
            generator.randbytes(5000)
            assert generators.is_seeded(generator) == (seed != entropy)
        assert generators.is_seeded(fresh) == (seed != entropy)
    assert all(map(generators.is_seeded, [default_rng((1 << 64) - 1), default_rng(1 << 64)]))
    assert not any(map(generators.is_seeded, [default_rng(), RandomState(), object()]))


def test_inline_search_follows_relative_import_of_loaded_module(sandbox):
    modules = {"shop/a": "def f(): from . import b", "shop/b": "import random; G = random.Random()"}
    sandbox.write({"shop/__init__": "", **modules})
    shop = sandbox.run("import shop.a, shop.b").shop
    assert not generators.find_generators(shop.a.f)
    context = contextvars.Context()
    context.run(SCRIPT_JOB.set, ScriptJob())
    found = context.run(generators.find_generators, shop.a.f)
    generators._import_if_possible.cache_clear()
    assert found == [shop.b.G]
