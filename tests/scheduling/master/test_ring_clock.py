"""The Unix time that a node derives from the clocks of the ring."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.master import ring_clock
from map_reduce.scheduling.master.node_directory import NodeDirectory
from map_reduce.scheduling.master.ring_clock import REREAD_S, REREAD_SKEWED_S, RingClock

ME, *OTHERS = (Member(Address(f"n{number}", 1), 1) for number in range(3))
START_S = 1.8e9
DAYS_S = 9 * 86400.0


class Ring:
    """Fake nodes whose clocks have the given errors. The first node is the one under test."""

    member = ME

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *errors_s: float) -> None:
        self.elapsed_s = 0.0
        self.errors_s = dict(zip((ME, *OTHERS), errors_s, strict=False))
        self.requests = 0
        monkeypatch.setattr(ring_clock, "time", SimpleNamespace(time=lambda: self.time_of(ME)))
        self.clock = RingClock(self)
        self.directory = NodeDirectory(
            self, lambda: tuple(self.errors_s), 1, lambda nodes: None, self.clock
        )
        self.directory.refresh()

    def now_s(self) -> float:
        return self.elapsed_s

    def time_of(self, member: Member) -> float:
        return START_S + self.elapsed_s + self.errors_s[member]

    def request(self, address: Address, *_: object) -> SimpleNamespace:
        self.requests += 1
        member = Member(address, 1)
        return SimpleNamespace(member=member, slots=1, gpus=0, clock_s=self.time_of(member))

    def wait(self, seconds: float) -> None:
        self.elapsed_s += seconds
        for _ in OTHERS:
            self.directory.refresh()

    def measure_errors_s(self) -> tuple[float, float]:
        """Return the errors of the time that the node writes, and of the time that it reads."""
        true_s = START_S + self.elapsed_s
        return self.clock.timestamp_s() - true_s, self.clock.confirmed_s() - true_s


@pytest.mark.parametrize("error_s", [DAYS_S, -DAYS_S])
@pytest.mark.parametrize("wrong", range(3))
def test_one_wrong_clock_of_three_has_no_effect(monkeypatch, wrong, error_s):
    ring = Ring(monkeypatch, *(error_s if number == wrong else 0 for number in range(3)))
    assert ring.measure_errors_s() == (0, 0)


@pytest.mark.parametrize("errors_s", [(0, DAYS_S), (DAYS_S, 0), (0, -DAYS_S), (-DAYS_S, 0)])
def test_two_clocks_that_disagree_make_data_seem_younger(monkeypatch, errors_s):
    assert Ring(monkeypatch, *errors_s).measure_errors_s() == (max(errors_s), min(errors_s))


@pytest.mark.parametrize("jump_s", [DAYS_S, -DAYS_S])
def test_jump_of_own_clock_has_no_effect(monkeypatch, jump_s):
    ring = Ring(monkeypatch, 0, 0, 0)
    ring.errors_s[ME] = jump_s
    assert ring.measure_errors_s() == (0, 0)


def test_jump_of_all_clocks_is_followed(monkeypatch):
    ring = Ring(monkeypatch, -DAYS_S, -DAYS_S, -DAYS_S)
    ring.errors_s = dict.fromkeys(ring.errors_s, 0)
    ring.wait(REREAD_SKEWED_S + 1)
    assert ring.measure_errors_s() == (0, 0)


def test_own_clock_is_used_if_the_others_differ_slightly(monkeypatch):
    assert Ring(monkeypatch, 0, 20, 30).measure_errors_s() == (0, 0)


def test_clocks_that_agree_are_rarely_read(monkeypatch):
    ring = Ring(monkeypatch, 0, 0, 0)
    ring.wait(REREAD_S - 1)
    assert ring.requests == len(OTHERS)
    ring.wait(2)
    assert ring.requests == 2 * len(OTHERS)


def test_time_is_unconfirmed_after_the_majority_has_left(monkeypatch):
    ring = Ring(monkeypatch, 0, 0, 0)
    ring.clock.nodes_expected = lambda: 3
    ring.errors_s = {ME: 0}
    ring.wait(1)
    assert ring.clock.confirmed_s() == 0
