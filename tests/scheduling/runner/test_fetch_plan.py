"""Planning of shuffle fetch requests, with reordered and failed responses."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.errors import ProtocolError
from map_reduce.messages import RANGES_MAX, ReduceWork, Source
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.runner import shuffle_plan
from map_reduce.scheduling.runner.shuffle_plan import FetchPlan

NODES = [Address("10.0.0.1", 1), Address("10.0.0.2", 1), Address("10.0.0.3", 1)]
PREFIX = "job/map/"


def work_of(shapes):
    """Return reduce work with one source for each (node, offset, length)."""
    sources = [
        Source(NODES[node], f"{PREFIX}{number}", offset, length)
        for number, (node, offset, length) in enumerate(shapes)
    ]
    return ReduceWork.of(0, 1, 1, sources)


def content(name, offset, length):
    """Return fake map output that varies with the name and offset, to expose misplaced bytes."""
    number = int(name.removeprefix(PREFIX))
    return bytes((number * 83 + place * 7) % 251 for place in range(offset, offset + length))


SHAPES = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 30), st.integers(0, 40)), max_size=12)


@pytest.mark.long
@given(SHAPES, st.data())
def test_every_byte_is_written_at_correct_offset_despite_failures_and_reordering(shapes, data):
    work = work_of(shapes)
    numbers = (
        data.draw(st.lists(st.sampled_from(range(len(shapes))), unique=True)) if shapes else []
    )
    begin = data.draw(st.integers(0, 5))
    plan = FetchPlan(work, numbers, NODES[0], begin)
    file = bytearray(begin)
    under_way = []
    while plan.left_bytes or under_way:
        bytes_max = data.draw(st.integers(1, 50))
        node = data.draw(st.sampled_from(plan.nodes))
        run = plan.take(node, bytes_max) if len(under_way) < 4 else None
        if run is not None:
            assert run.node == node
            assert 0 < run.length_bytes <= bytes_max
            rows = plan.message_for(run).rows
            assert sum(length for _, _, length in rows) == run.length_bytes
            under_way.append(run)
        elif under_way:
            run = under_way.pop(data.draw(st.integers(0, len(under_way) - 1)))
            if data.draw(st.booleans()):
                plan.put_back(run)
                continue
            request = plan.message_for(run)
            reply = b"".join(content(request.prefix + n, o, size) for n, o, size in request.rows)
            file[len(file) :] = bytes(max(0, run.at + len(reply) - len(file)))
            file[run.at : run.at + len(reply)] = reply
            plan.mark_received(run)
    assert len(file) == begin + sum(shapes[number][2] for number in numbers)
    for number in numbers:
        _, offset, length = shapes[number]
        at = plan.places[number]
        assert at >= begin
        assert file[at : at + length] == content(f"{PREFIX}{number}", offset, length)


@given(SHAPES, st.integers(1, 100))
def test_plan_uses_minimum_number_of_requests(shapes, bytes_max):
    plan = FetchPlan(work_of(shapes), range(len(shapes)), NODES[0])
    for node in plan.nodes:
        expected = plan.runs(node, bytes_max)
        came = 0
        while plan.take(node, bytes_max) is not None:
            came += 1
        of_node = sum(length for place, _, length in shapes if NODES[place] == node)
        assert came == expected == -(-of_node // bytes_max)
    assert set(plan.nodes) == {NODES[place] for place, _, _ in shapes}


@pytest.mark.long
def test_thousands_of_tiny_sources_are_fetched_in_few_requests():
    plan = FetchPlan(work_of([(1, 0, 3)] * 2500), range(2500), NODES[0])
    assert plan.runs(NODES[1], 1 << 20) == 3
    sizes = []
    while (run := plan.take(NODES[1], 1 << 20)) is not None:
        sizes.append(len(run.parts))
    assert sizes == [RANGES_MAX, RANGES_MAX, 2500 - 2 * RANGES_MAX]


def test_each_node_starts_fetching_from_next_node():
    work = work_of([(0, 0, 1), (1, 0, 1), (2, 0, 1)])
    begun = [FetchPlan(work, range(3), me).nodes for me in NODES]
    assert begun == [
        (NODES[1], NODES[2], NODES[0]),
        (NODES[2], NODES[0], NODES[1]),
        (NODES[0], NODES[1], NODES[2]),
    ]


def test_only_requested_source_can_be_reported_as_lost():
    work = work_of([(1, 0, 5), (1, 5, 5), (2, 0, 5)])
    plan = FetchPlan(work, range(3), NODES[0])
    run = plan.take(NODES[1], 100)
    assert plan.find_source_by_name(run, f"{PREFIX}1") == work.sources[1]
    with pytest.raises(ProtocolError, match="not asked for"):
        plan.find_source_by_name(run, f"{PREFIX}2")


def test_requeued_requests_still_write_each_byte_once_at_its_offset():
    for seed in range(40):
        rng = random.Random(seed)
        shapes = [(rng.randrange(2), rng.randrange(30), rng.randrange(20)) for _ in range(6)]
        plan = FetchPlan(work_of(shapes), range(6), NODES[0], begin=3)
        file, in_flight = {}, []
        for _ in range(500):
            bytes_max = rng.randint(1, 25)
            if rng.random() < 0.6 and (run := plan.take(rng.choice(plan.nodes), bytes_max)):
                assert 0 < run.length_bytes <= bytes_max
                in_flight.append(run)
            elif in_flight:
                run = in_flight.pop(rng.randrange(len(in_flight)))
                if rng.random() < 0.5:
                    plan.put_back(run)
                    continue
                rows = plan.message_for(run).rows
                reply = b"".join(content(PREFIX + name, *span) for name, *span in rows)
                assert len(reply) == run.length_bytes
                file.update(enumerate(reply, run.at))
                plan.mark_received(run)
        assert plan.left_bytes == 0
        assert sorted(file) == [*range(3, 3 + sum(length for _, _, length in shapes))]
        for number, (_, offset, length) in enumerate(shapes):
            written = bytes(file[plan.places[number] + index] for index in range(length))
            assert written == content(f"{PREFIX}{number}", offset, length)


def test_request_has_limited_number_of_ranges_and_is_retried_first(monkeypatch):
    monkeypatch.setattr(shuffle_plan, "RANGES_MAX", 3)
    plan = FetchPlan(work_of([(1, 0, 0), *[(1, 0, 2)] * 7]), range(8), NODES[0])
    assert plan.runs(NODES[1], 100) == 3
    plan.put_back(plan.take(NODES[1], 100))
    runs = iter(lambda: plan.take(NODES[1], 100), None)
    assert [[part.number for part in run.parts] for run in runs] == [[1, 2, 3], [4, 5, 6], [7]]
