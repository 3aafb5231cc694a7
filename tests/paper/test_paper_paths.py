"""Checks the claim that a lookup takes ½ log2 N hops on average (SIGCOMM 2001, section 6.3)."""

from __future__ import annotations

from math import log2

import pytest

from map_reduce.dht.ring.fingers import FingerTable
from simulation.figures.paths import distribution, paths

pytestmark = pytest.mark.long

TOLERANCE = 0.25


@pytest.mark.slow
def test_mean_path_length_matches_prediction_for_1_and_16_successors() -> None:
    table = paths([256], [1, 16], 800, seed=1)
    alone, listed = map(float, table.column("mean"))
    assert table.column("wrong") == [0, 0]
    assert alone == pytest.approx(log2(256) / 2, abs=TOLERANCE)
    assert alone - listed == pytest.approx(log2(16) / 2, abs=TOLERANCE)


def test_paths_are_longer_without_fingers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FingerTable, "members", lambda self: ())
    (mean,) = paths([128], [4], 100, seed=1).column("mean")
    assert float(mean) > log2(128) / 2 + 4


def test_path_length_variance_matches_binomial_distribution() -> None:
    """A lookup follows each of the log2 N fingers with probability 1/2."""
    table = distribution(128, [1], 1500, seed=1)
    shares = dict(zip(table.column("length"), map(float, table.column("share")), strict=True))
    assert sum(shares.values()) == pytest.approx(1)
    mean = sum(float(length) * share for length, share in shares.items())
    variance = sum((float(length) - mean) ** 2 * share for length, share in shares.items())
    assert variance == pytest.approx(log2(128) / 4, rel=0.3)
