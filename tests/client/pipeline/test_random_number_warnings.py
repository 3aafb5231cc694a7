"""A job without a seed warns only if it draws from a generator whose seed workers do not get."""

import random

import numpy as np
import pytest

from map_reduce.errors import MapReduceWarning
from map_reduce.pickling.generators import is_seeded

pytestmark = [
    pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning"),
    pytest.mark.workers,
    pytest.mark.usefixtures("unseeded_script"),
]


def with_global(generator):
    """Return a function that uses ``generator`` through a global variable, as in a script."""
    return eval("lambda _: rng.random()", {"rng": generator})


@pytest.mark.long
def test_seeded_generator_in_global_variable_warns(read):
    with pytest.warns(MapReduceWarning, match="global variable"):
        read(range(3)).map(with_global(np.random.default_rng(42))).collect()


@pytest.mark.long
@pytest.mark.parametrize("module", [random, np.random], ids=["random", "numpy"])
def test_ignored_module_level_seed_warns(read, module):
    def seeds_itself(number):
        module.seed(number)
        return module.random()

    module.seed(1)
    assert read(range(3)).map(seeds_itself).count() == 3
    with pytest.warns(MapReduceWarning, match=rf"{module.__name__}\.seed.*Options\(seed="):
        read(range(3)).map(lambda _: module.random()).collect()


@pytest.mark.long
def test_unused_seeded_generator_does_not_warn(read):
    variables = {"unused": np.random.default_rng(42), "used": np.random.default_rng()}
    assert read(range(3)).map(eval("lambda _: unused and used.random()", variables)).count() == 3


@pytest.mark.long
@pytest.mark.parametrize("make", [random.Random, np.random.RandomState])
def test_function_that_seeds_its_own_generator_does_not_warn(read, make):
    closed = make()
    in_global = eval("lambda n: rng.seed(n) or rng.random()", {"rng": make(1)})
    for function in (in_global, lambda n: closed.seed(n) or closed.random()):
        assert read(range(3)).map(function).collect() == [make(n).random() for n in range(3)]
    with pytest.warns(MapReduceWarning, match="global variable"):
        read(range(3)).map(with_global(make(1))).collect()


@pytest.mark.long
def test_correct_programs_get_no_warning(read):
    unseeded = with_global(np.random.default_rng())
    own = [random.Random(number) for number in range(3)]

    def trial(number):
        made_here = np.random.default_rng(number).random()
        return (
            random.random(),
            np.random.random(),
            unseeded(number),
            own[number].random(),
            made_here,
        )

    assert read(range(3)).map(trial).count() == 3


@pytest.mark.parametrize("draws", [0, 1, 5000])
@pytest.mark.parametrize("seed", [None, 0, 42, 1 << 100, "a text"])
@pytest.mark.sampled
def test_explicitly_seeded_generator_is_detected_after_draws(seed, draws):
    generator = random.Random(seed)
    for _ in range(draws):
        generator.random()
    assert is_seeded(generator) is (seed is not None)
