"""Checks the claim that lookups take one hop if members have a full view (NSDI 2004)."""

from __future__ import annotations

import pytest

from simulation.figures.churn import Setup, lookups_during
from simulation.figures.views import views

pytestmark = pytest.mark.long


def test_full_view_gives_one_hop_lookups_with_bounded_memory() -> None:
    table = views([40, 160], 100, 300, seed=1)
    assert table.column("at once")[0] == 1
    assert float(table.column("at once")[1]) < 1
    assert table.column("wrong") == [0, 0]
    small, large = map(float, table.column("KB"))
    assert 1.5 * small < large < 250  # The same objects are 10% larger on Python 3.13.
    assert table.column("fingers")[0] == 0


def test_most_lookups_take_one_hop_under_churn() -> None:
    setup = Setup(40, 8, interval_s=0.5, rate=0.1, seconds=30, lookups_per_s=20, view_max=1024)
    lookups = lookups_during(setup, seed=1)
    assert lookups.ended > 300
    assert lookups.at_once / lookups.ended > 0.96
    assert lookups.stale + lookups.failed <= 0.01 * lookups.ended
