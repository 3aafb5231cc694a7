"""A ring with two CPU architectures.

``scripts/suites/arm64`` runs this file, with the path of an emulated Python in ``OTHER_PYTHON``.
"""

import os
import platform
import subprocess
import sys
from contextlib import contextmanager
from datetime import date, datetime
from decimal import Decimal

import pytest
from waiting import eventually

from map_reduce import Options, ServerInterface, reducers
from map_reduce.execution.shuffle.keys import assign_partitions, hash_keys
from map_reduce.scheduling.jobs.partitioning import PARTITIONS_MAX, REDUCE_TASK_BYTES_MIN
from map_reduce.util import native

OTHER_PYTHON = os.environ.get("OTHER_PYTHON", "")
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not OTHER_PYTHON, reason="scripts/suites/arm64 runs this"),
]

WEIGHTS = {"x86_64": 1, "aarch64": 10}
# Less output would go to a single reduce task, which would hide partitioning differences.
KEY_COUNT = REDUCE_TASK_BYTES_MIN // 10


def text_keys():
    return [f"{n} {('Bern', 'Zürich', '東京', '🙂')[n % 4]}" for n in range(KEY_COUNT)]


def int_keys():
    return [(n - KEY_COUNT // 2) * 3**29 for n in range(KEY_COUNT)]


def plain_keys():
    return [
        key
        for n in range(1, KEY_COUNT // 6)
        for key in (
            n + 0.1,
            -(n << 70),
            b"\xff%d" % n,
            (n, f"é{n}"),
            date.fromordinal(n),
            Decimal(n) + Decimal("0.3"),
        )
    ]


def unusual_keys():
    return [None, float("nan"), (None, 1), frozenset("ab"), range(3), datetime(2020, 1, 2), 1j, int]


@contextmanager
def node(python, *options):
    command = [python, "-m", "map_reduce", "node", "--slots", "1", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            printed = process.stdout.readline().split()
            assert printed[2:4] == ["is", "up"], printed
            yield printed[1]
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def ring():
    with (
        node(sys.executable) as address,
        node(OTHER_PYTHON, "--join", address),
        ServerInterface(address, quiet=True) as server,
    ):
        eventually(lambda: not server.health().problems, 60, "a healthy ring")
        yield server


def run_on_both(server, folder, make_pairs, reduce):
    """Return the results of a job in which each node calls ``make_pairs`` once."""
    pipe = folder / "pipe"
    os.mkfifo(pipe)

    def wait_and_map(_index, _item):
        assert native.compiled is not None
        # Opening one end of a named pipe waits until the other node opens the other end.
        os.close(os.open(pipe, os.O_RDONLY if platform.machine() == "x86_64" else os.O_WRONLY))
        return make_pairs()

    options = Options(backups=False, timeout_s=300)
    return server.startup([0, 1], wait_and_map, reduce, options=options).result()


def test_keys_get_same_partition_on_x86_64_and_aarch64(ring, tmp_path):
    def make_pairs():
        keys = [*text_keys()[::50], *int_keys()[::50], *plain_keys()[::7], *unusual_keys()]
        return [(platform.machine(), assign_partitions(hash_keys(keys, False), PARTITIONS_MAX))]

    results = run_on_both(ring, tmp_path, make_pairs, lambda _machine, values: values[0])
    assert results["x86_64"] == results["aarch64"]


@pytest.mark.parametrize(
    ("make_keys", "reduce"),
    [(text_keys, reducers.sum), (int_keys, lambda _, ints: sum(ints)), (plain_keys, reducers.sum)],
    ids=["texts-in-a-table", "ints-in-pairs", "others-in-a-table"],
)
def test_pairs_from_both_architectures_are_grouped_by_key(ring, tmp_path, make_keys, reduce):
    def make_pairs():
        weight = WEIGHTS[platform.machine()]
        return [(key, weight) for key in make_keys()]

    results = run_on_both(ring, tmp_path, make_pairs, reduce)
    assert set(results.values()) == {sum(WEIGHTS.values())}
    assert results.keys() == set(make_keys())
