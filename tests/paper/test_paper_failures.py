"""Claims about mass failure (SIGCOMM 2001, section 6.4; ToN 2003, section VI-D)."""

from __future__ import annotations

import pytest

from map_reduce.dht.ring import lookup, member
from simulation.figures.failures import deviation, healing, lookups_after, lost_keys

pytestmark = pytest.mark.long


def test_lookups_succeed_right_after_half_of_members_fail() -> None:
    table = lookups_after(300, 16, [0.0, 0.2, 0.5], 400, seed=1)
    assert table.column("failed") == [0, 0, 0]
    quiet, some, half = map(float, table.column("hops"))
    assert quiet < some < half < quiet + 2.5
    none, few, many = map(float, table.column("timeouts"))
    assert none == 0
    assert 0.5 < few < 2
    assert 3 < many < 7


def test_four_successors_are_too_few_when_half_of_members_fail() -> None:
    (failed,) = lookups_after(300, 4, [0.5], 200, seed=1).column("failed")
    assert int(failed) > 20


@pytest.mark.parametrize(
    ("module", "name", "value"),
    [(member, "NEXT_HOPS_MAX", 4), (lookup, "SMALL_RING_MAX", 1 << 20)],
)
def test_lookups_fail_with_too_few_next_hops_or_wrong_ring_size(
    monkeypatch: pytest.MonkeyPatch, module: object, name: str, value: int
) -> None:
    monkeypatch.setattr(member, "NEXT_HOPS_MAX", 4)
    monkeypatch.setattr(module, name, value)
    (failed,) = lookups_after(300, 16, [0.5], 300, seed=1).column("failed")
    assert int(failed) > 3


def test_fraction_of_lost_keys_matches_prediction() -> None:
    table = lost_keys(1200, 6000, [1, 3], [0.2, 0.5], seed=3)
    for members, replicas, share, lost, expected, *_ in table.rows:
        assert float(lost) > 0
        sure = 3 * deviation(int(members), float(share), int(replicas))
        assert float(lost) == pytest.approx(float(expected), abs=sure)


@pytest.mark.slow
def test_variance_in_lost_keys_matches_prediction() -> None:
    lost = [float(lost_keys(200, 1000, [2], [0.5], seed).column("lost")[0]) for seed in range(30)]
    mean = sum(lost) / len(lost)
    spread = (sum((x - mean) ** 2 for x in lost) / (len(lost) - 1)) ** 0.5
    # The seed only changes which nodes fail, not the ring's layout.
    assert spread == pytest.approx(deviation(200, 0.5, 2), rel=0.35)


def test_ring_heals_after_half_of_members_fail() -> None:
    table = healing(48, 16, [0.5], 60, seed=1)
    assert table.column("cut off") == [0]
    assert table.column("failed") == [0]
    assert 5 <= int(table.column("ideal after s")[0]) <= 40
