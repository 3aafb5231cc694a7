"""Tests jobs whose workers together exceed the container's memory limit."""

from __future__ import annotations

import pytest

from containers.docker_cluster import docker

PROGRAM = """
import time, warnings
from map_reduce import Options, Pool, ServerInterface, per_worker

leaked = []

def allocate(size_mb):
    return b"x" * (size_mb << 20)

@per_worker
def load_model():
    return allocate(200)

def render(number):
    image = allocate(900 if number < 0 else 200)
    time.sleep(1)
    return number

def predict(number):
    load_model()
    time.sleep(0.3)
    return number

def leak(number):
    leaked.append(allocate(3))
    time.sleep(0.01)
    return number

def map_in_pool(function, items):
    with Pool(6) as pool:
        return pool.map(function, items)

def reduce_keys(function, keys):
    server = ServerInterface()
    job = server.startup(keys, lambda _, n: [(n, 1)], lambda key, _: function(key), options=skip)
    return sorted(job.result().values())

skip = Options(on_bad_record="skip")
items = list(range({items}))
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    print(list({run}) == items)
print(sum("workers_per_node" in str(warning.message) for warning in caught))
"""

RUNS = {
    "batches": ("ServerInterface().map(render, items)", 8),
    "call streams": ("ServerInterface().map(render, items, retry=2)", 8),
    "pipeline with oversized record": (
        "ServerInterface().read([*items, -1], options=skip).map(render).collect()",
        8,
    ),
    "models": ("map_in_pool(predict, items)", 24),
    "leak": ("ServerInterface().map(leak, items, options=skip)", 500),
    "leak in reduce": ("reduce_keys(leak, items)", 500),
}

KILLERS = {
    "guard": (),
    # Hiding the cgroup limit disables the node's OOM guard, as on a machine without limits.
    "kernel": ("--tmpfs", "/sys/fs/cgroup"),
}


@pytest.mark.parametrize("killer", KILLERS)
@pytest.mark.parametrize(("run", "items"), RUNS.values(), ids=RUNS)
def test_calls_that_each_fit_finish_with_one_warning(
    image: str, run: str, items: int, killer: str
) -> None:
    limits = ("--memory=600m", "--memory-swap=600m", "--network=none", "--env=MR_SLOTS=6")
    command = ("--entrypoint=python", image, "-c", PROGRAM.format(run=run, items=items))
    output = docker("run", "--rm", *limits, *KILLERS[killer], *command)
    assert output.split() == ["True", "1"]
