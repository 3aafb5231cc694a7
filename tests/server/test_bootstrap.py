"""Which node creates the ring if all nodes start with the same configuration."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.errors import ConfigError, Refused
from map_reduce.messages.identifiers import Address
from map_reduce.server.bootstrap import TURN_S, join_or_create, sort_addresses
from map_reduce.server.hostnames import (
    NAME_WAIT_S_MAX,
    SEEDS_AT_A_TIME,
    SeedResolver,
    expand_seeds,
    own_host,
    resolve_own_host,
    wait_until_resolvable,
)

A, B, C = (Address(f"10.0.0.{number}", 9000) for number in (2, 9, 10))


class Story:
    """Simulates a node's bootstrap. Another node creates a ring at the time ``ring_at_s``."""

    def __init__(self, ring_at_s: float = float("inf")) -> None:
        self.now = 0.0
        self.ring_at_s = ring_at_s
        self.asked: list[tuple[Address, ...]] = []
        self.end = ""

    def join(self, seeds: Sequence[Address]) -> None:
        self.asked.append(tuple(seeds))
        if self.now < self.ring_at_s:
            raise Refused("none of the nodes to join answers")
        self.end = "joined"

    def found(self) -> None:
        self.end = "founded"

    def wait(self, seconds: float) -> None:
        assert seconds >= 0
        self.now += seconds

    def run(self, me: Address, seeds: Sequence[Address]) -> str:
        join_or_create(me, seeds, self.join, self.found, now_s=lambda: self.now, wait_s=self.wait)
        return self.end


def test_node_with_lowest_address_creates_ring_immediately() -> None:
    story = Story()
    assert story.run(A, [C, B]) == "founded"
    assert story.now == 0.0
    assert story.asked == [(B, C)]


def test_node_joins_existing_ring_instead_of_creating_one() -> None:
    assert Story(ring_at_s=0.0).run(A, [B]) == "joined"


def test_waiting_node_logs_reason_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    story = Story()
    story.run(C, [A, B])
    assert len(story.asked) > 10
    assert sum("none of the nodes to join answers" in text for text in caplog.messages) == 1


def test_node_waits_for_lower_addresses_before_creating_ring() -> None:
    late = Story(ring_at_s=TURN_S / 2)
    assert late.run(B, [A, C]) == "joined"
    alone = Story()
    assert alone.run(C, [A, B]) == "founded"
    assert alone.now == pytest.approx(2 * TURN_S)


def test_incompatible_ring_raises_error_instead_of_creating_new_ring() -> None:
    def join(seeds: Sequence[Address]) -> None:
        raise ConfigError("replicas is 5 here and 3 there")

    with pytest.raises(ConfigError, match="replicas"):
        join_or_create(A, [B], join, lambda: pytest.fail("it began one"))


@given(st.integers(2, 40), st.integers(0, 39))
def test_all_seeds_are_contacted_in_small_batches(nodes: int, me: int) -> None:
    addresses = [Address(f"10.0.0.{number}", 9000) for number in range(1, nodes + 1)]
    story = Story()
    story.run(addresses[me % nodes], addresses)
    assert max(map(len, story.asked)) <= SEEDS_AT_A_TIME
    if me % nodes == nodes - 1:
        assert {a for seeds in story.asked for a in seeds} == set(addresses[:-1])


def test_addresses_sort_numerically_with_host_names_last() -> None:
    name = Address("node", 9000)
    assert sort_addresses([name, C, B, A, B]) == [A, B, C, name]


def test_host_name_expands_to_all_its_addresses() -> None:
    names = {"node": ["10.0.0.2", "10.0.0.9"], "one": ["10.0.0.3"]}
    seeds = [Address("node", 9000), Address("one", 9001), Address("later", 1)]

    def resolve(host: str) -> Sequence[str]:
        if host not in names:
            raise OSError("no such name")
        return names[host]

    assert expand_seeds(seeds, resolve) == [A, B, *seeds]


def test_own_host_is_resolved_automatically_unless_configured() -> None:
    assert own_host("10.1.2.3", lambda host: pytest.fail("looked up")) == "10.1.2.3"
    assert own_host("auto", lambda host: ["127.0.1.1", "10.0.0.7"]) == "10.0.0.7"
    with pytest.raises(ConfigError, match="is known only on this machine"):
        own_host("auto", lambda host: ["127.0.1.1"])


def test_node_waits_for_unresolved_name_until_timeout(caplog: pytest.LogCaptureFixture) -> None:
    story = Story()

    def resolve(host: str) -> Sequence[str]:
        if story.now < 20 or host == "never":
            raise OSError("no such name")
        return ["10.0.0.2"]

    clock = {"now_s": lambda: story.now, "wait_s": story.wait}
    wait_until_resolvable(["never", "late"], resolve, **clock)
    assert story.now == pytest.approx(20, abs=2)
    assert [line.levelname for line in caplog.records] == ["WARNING"]
    assert "the name 'late' has no address" in caplog.text
    with pytest.raises(ConfigError, match="'never' has no address"):
        wait_until_resolvable(["never"], resolve, **clock)
    assert story.now == pytest.approx(20 + NAME_WAIT_S_MAX, abs=2)


def test_node_waits_while_own_name_resolves_to_another_machine() -> None:
    story = Story()
    # This address is reserved for documentation, so it is never local.
    elsewhere = "192.0.2.1"

    def resolve(host: str) -> Sequence[str]:
        return resolve_own_host(host, lambda host: ["127.0.0.1" if story.now > 20 else elsewhere])

    clock = {"now_s": lambda: story.now, "wait_s": story.wait}
    wait_until_resolvable(["pod-0"], resolve, **clock)
    assert story.now == pytest.approx(20, abs=2)
    with pytest.raises(OSError, match=f"none on this machine: it resolves to {elsewhere}"):
        resolve_own_host("pod-0", lambda host: [elsewhere])
    assert resolve_own_host("pod-0", lambda host: [elsewhere, "127.0.0.1"]) == ["127.0.0.1"]
    assert resolve_own_host(elsewhere, lambda host: [host]) == [elsewhere], "it is not a name"


def test_seed_names_are_resolved_repeatedly_to_discover_all_nodes() -> None:
    behind = {"node": ["10.0.0.2"]}
    remembered: set[Address] = set()
    seeds = [Address("node", 9000), C]
    named = SeedResolver(seeds, remembered.update, lambda host: behind[host])
    pauses = []
    for others in (["10.0.0.2"], ["10.0.0.2", "10.0.0.9", "10.0.0.10"]):
        behind["node"] = others
        pauses.append(named.pause_s())
        named.step()
    assert {A, B, C} <= remembered
    assert pauses == [2.0, 4.0]
    assert SeedResolver([A, B], remembered.update).names == []
