"""Tests the command that reproduces the figures of the Chord papers."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from map_reduce.dht.transport.peers import perform
from simulation.figures.__main__ import main
from simulation.figures.counting import Cost, count_cost
from simulation.figures.paths import quantile
from simulation.figures.static_ring import StaticRing, key_of
from simulation.figures.table import Table
from simulation.ring.settled import direct_transport

COMMANDS = {
    "paths": "--members 8 16 --lookups 20",
    "lengths": "--members 16 --lists 2 --lookups 20",
    "load": "--members 10 --keys 100",
    "dead": "--members 20 --died 0.5 --lookups 20",
    "lost": "--members 20 --keys 50 --died 0.5",
    "healing": "--members 6 --died 0.2 --lookups 5",
    "churn": "--members 6 --seconds 10 --rates 0",
    "upkeep": "--members 4 --sessions 0 --seconds 1",
    "views": "--members 20 --lookups 20",
    "size": "--members 4 --seconds 1",
}


@pytest.mark.long
@pytest.mark.parametrize("claim", COMMANDS)
def test_each_subcommand_prints_table_and_writes_csv(
    claim: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "table.csv"
    assert main([claim, *COMMANDS[claim].split(), "--csv", str(file)]) == 0
    heads, *rows = file.read_text().splitlines()
    assert rows
    assert {line.count(",") for line in rows} == {heads.count(",")}
    assert len(capsys.readouterr().out.splitlines()) == len(rows) + 1


@pytest.mark.long
def test_same_seed_produces_same_table(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["churn", *["--members", "6", "--seconds", "20", "--rates", "0.1", "--seed", "4"]]
    outputs = []
    for _ in range(2):
        main(flags)
        outputs.append(capsys.readouterr().out)
    assert outputs[0] == outputs[1]


def test_path_length_excludes_requester_and_owner() -> None:
    ring = StaticRing(8, 7)
    start, owner = ring.circle.members[0], ring.circle.members[3]
    cost, right = ring.look_up(start, owner.identifier)
    assert (cost.answers, cost.path, right) == (1, 0, True)
    cost, _ = ring.look_up(start, start.identifier)
    assert cost == Cost(0, 0)
    del ring.rings[owner.address]
    cost, right = ring.look_up(start, owner.identifier)
    assert cost.timeouts == 1
    assert not right, "the circle still says that the dead one owns it"


def test_cost_counting_does_not_change_lookup_result() -> None:
    ring = StaticRing(30, 4)
    for key in range(30):
        member = ring.rings[ring.circle.members[key].address]
        cost = Cost()
        owners = perform(count_cost(member.lookup(key_of(key)), cost), direct_transport(ring.rings))
        assert owners == perform(member.lookup(key_of(key)), direct_transport(ring.rings))
        assert cost.answers == ring.look_up(member.me, key_of(key))[0].answers


def test_quantiles_are_computed_from_histogram() -> None:
    lengths = Counter({1: 50, 2: 49, 7: 1})
    assert [quantile(lengths, share) for share in (0.01, 0.5, 0.51, 0.99, 1.0)] == [1, 1, 2, 2, 7]


def test_row_with_wrong_column_count_is_rejected() -> None:
    with pytest.raises(AssertionError):
        Table(("a", "b")).add(1)
