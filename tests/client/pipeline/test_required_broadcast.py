"""Forcing a broadcast join with ``join(..., broadcast=True)``."""

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.scheduling.jobs import stages

pytestmark = pytest.mark.long

ORDERS = [{"id": n % 5, "order": n} for n in range(20)]
USERS = [{"id": n, "name": f"user {n}"} for n in range(3)]


@pytest.fixture
def inline(monkeypatch):
    """An inline server on which no join side is small enough to be broadcast automatically."""
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    with ServerInterface("inline", quiet=True, progress=False) as server:
        yield server


def join(server, options=None, **arguments):
    orders = server.read(ORDERS, options=options)
    return orders.join(server.read(USERS, options=options), on="id", **arguments)


@pytest.mark.parametrize("how", ["inner", "left", "semi", "anti"])
def test_broadcast_gives_the_shuffled_results_in_left_order(inline, how):
    shuffled = join(inline, how=how, merge=True)
    broadcast = join(inline, how=how, merge=True, broadcast=True)
    assert broadcast.collect() == sorted(shuffled.collect(), key=lambda row: row["order"])
    assert shuffled.explain().count("the side with 3 items fits") == 1
    assert "broadcast to every worker" in broadcast.explain()
    assert "broadcast=True" not in broadcast.explain()


def test_right_side_is_broadcast_even_if_it_is_larger(inline):
    rows = inline.read(USERS).join(inline.read(ORDERS), on="id", merge=True, broadcast=True)
    assert [row["id"] for row in rows.collect()] == [0] * 4 + [1] * 4 + [2] * 4


def test_cached_shuffle_does_not_override_the_argument(inline):
    join(inline, Options(cache=True), merge=True).collect()
    for _ in range(2):
        rows = join(inline, Options(cache=True), merge=True, broadcast=True).collect()
        assert [row["order"] for row in rows] == [n for n in range(20) if n % 5 < 3]


def test_side_that_exceeds_memory_fails_and_is_not_suggested(inline, monkeypatch):
    monkeypatch.setattr(stages, "TABLE_BYTES_PER_ITEM", 1 << 50)
    with pytest.raises(ConfigError, match=r"join.*test_required_broadcast.*too large.* MiB"):
        join(inline, broadcast=True).collect()
    shuffled = join(inline)
    assert shuffled.count() == 12
    assert "broadcast=True" not in shuffled.explain()


def test_side_that_exceeds_memory_fails_before_all_of_it_is_read(inline, monkeypatch, tmp_path):
    monkeypatch.setattr(stages, "TABLE_BYTES_PER_ITEM", 1 << 50)
    files = [tmp_path / f"{number}.txt" for number in range(20)]
    for file in files:
        file.write_text("x" * 100_000)
    read = []
    lines = inline.read(files)
    right = lines.map(lambda line: read.append(line) or {"id": len(read)})
    with pytest.raises(ConfigError, match=r"too large.* MiB for its first rows alone"):
        inline.read(ORDERS).join(right, on="id", broadcast=True).collect()
    assert len(read) < len(files) / 2


def test_outer_join_gets_no_suggestion(inline):
    outer = join(inline, how="outer")
    assert outer.count() == 20
    assert "broadcast=True" not in outer.explain()


@pytest.mark.parametrize(
    ("how", "value", "message"),
    [("right", True, "swap the sides"), ("outer", True, "Remove"), ("left", 1, "True or False")],
)
def test_invalid_argument_is_rejected(inline, how, value, message):
    with pytest.raises(ConfigError, match=message):
        join(inline, how=how, broadcast=value)
