"""Third-party libraries get correct results from ``Pool``, even if a node is killed."""

import itertools
import random
from types import SimpleNamespace

import pytest

from map_reduce import Pool
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.slow


def sample_with_emcee(pool):
    emcee = pytest.importorskip("emcee")
    generator = pytest.importorskip("numpy.random").RandomState(1)
    start = emcee.State(generator.randn(16, 2), random_state=generator.get_state())
    sampler = emcee.EnsembleSampler(16, 2, lambda point: -(point @ point), pool=pool)
    sampler.run_mcmc(start, 15)
    return sampler.get_chain().tolist()


def evolve_with_deap(pool):
    pytest.importorskip("deap")
    from deap import algorithms, base, creator, tools

    if not hasattr(creator, "Bits"):
        creator.create("Score", base.Fitness, weights=(1.0,))
        creator.create("Bits", list, fitness=creator.Score)
    toolbox = base.Toolbox()
    toolbox.register("map", pool.map)
    toolbox.register("evaluate", lambda bits: (sum(bits),))
    toolbox.register("mate", tools.cxOnePoint)
    toolbox.register("mutate", tools.mutFlipBit, indpb=0.1)
    toolbox.register("select", tools.selTournament, tournsize=2)
    random.seed(1)
    population = [creator.Bits(random.choices((0, 1), k=30)) for _ in range(60)]
    algorithms.eaSimple(population, toolbox, 0.6, 0.3, 12, verbose=False)
    return [([*bits], bits.fitness.values) for bits in population]


def minimize_with_scipy(pool):
    optimize = pytest.importorskip("scipy.optimize")
    found = optimize.differential_evolution(
        optimize.rosen,
        [(-2, 2)] * 3,
        maxiter=12,
        seed=1,
        updating="deferred",
        workers=pool.map,
        polish=False,
    )
    return found.x.tolist(), found.nfev


each_program = pytest.mark.parametrize(
    "program", [sample_with_emcee, evolve_with_deap, minimize_with_scipy]
)


@each_program
def test_library_results_on_local_pool_match_sequential_run(program):
    expected = program(SimpleNamespace(map=map))
    with Pool(3) as pool:
        assert program(pool) == expected


@pytest.mark.posix
@each_program
def test_library_results_match_sequential_run_after_node_is_killed(program):
    expected = program(SimpleNamespace(map=map))
    rounds = itertools.count()
    with ChaosCluster(3) as ring, ring.server() as server, server.pool() as pool:

        def map_and_kill(function, items):
            result = pool.map_async(function, items)
            if next(rounds) == 5:
                ring.kill(ring.nodes[1])
            return result.get()

        assert program(SimpleNamespace(map=map_and_kill)) == expected
    assert next(rounds) > 6


def test_deap_individuals_can_be_returned_and_sent_again(server):
    """Unpickling a DEAP class creates a new class, which replaces the one in ``deap.creator``."""
    creator = pytest.importorskip("deap.creator")
    creator.create("Genes", list)
    population = [creator.Genes([1])]
    with server.pool() as pool:
        for _ in range(3):
            population += pool.map(lambda genes: genes, population, 4)
    assert population == [[1]] * 8
