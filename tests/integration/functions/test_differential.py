"""Jobs match a sequential run for generated inputs, keys, functions and ring sizes."""

from __future__ import annotations

import pytest
from differential_functions import (
    Colour,
    Level,
    Point,
    join_lists,
    map_by_yield,
    map_some,
    map_to_itself,
    map_to_lists,
    map_to_many,
    reduce_to_count,
    reduce_to_first,
    reduce_to_last,
    reduce_to_list,
)
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sequential import comparable, run_sequentially

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.job import Job
from map_reduce.util.ordering import in_order

# A test runs up to 100 jobs, on rings that the module shares. WAIT_S limits each job.
pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

WAIT_S = 60


scalars = st.one_of(
    st.text(max_size=3),
    st.binary(max_size=3),
    st.integers(-3, 3),
    st.integers(),
    st.floats(),
    st.sampled_from([0.0, -0.0, 1.0, float("nan")]),
    st.booleans(),
    st.none(),
)
keys = st.one_of(
    scalars,
    st.tuples(scalars),
    st.tuples(scalars, st.tuples(scalars, scalars)),
    st.builds(Point, st.integers(0, 2), st.sampled_from(["a", None])),
    st.sampled_from([*Colour, *Level]),
    st.frozensets(st.sampled_from([None, 1, "a", b"b"])),
)
pairs = st.lists(st.tuples(keys, st.one_of(scalars, keys)), max_size=40)
maps = st.sampled_from([map_to_itself, map_by_yield, map_to_many, map_some])
reduces = st.sampled_from([reduce_to_list, reduce_to_first, reduce_to_last, reduce_to_count])
ring_sizes = st.sampled_from([1, 3, 4])
slots = st.sampled_from([1, 2, 7])
"""The slot count only affects the chunk size here: more slots produce more splits."""

quick = settings(
    max_examples=max(20, settings().max_examples // 10),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


def run(access, job, data, slots):
    submitted = submit(access, job, describe_inputs(data), slots)
    return JobHandle(access, submitted, job.name, show_progress=False).result(WAIT_S)


@given(items=pairs, map=maps, reduce=reduces, size=ring_sizes, slots=slots)
@quick
def test_item_input_matches_sequential_run(ring_of, items, map, reduce, size, slots):
    got = run(ring_of(size), Job(map, reduce), items, slots)
    assert comparable(got) == comparable(run_sequentially(enumerate(items), map, reduce))


@pytest.mark.slow
@given(items=pairs, size=ring_sizes, slots=slots)
@quick
def test_job_with_combiner_matches_sequential_run(ring_of, items, size, slots):
    got = run(ring_of(size), Job(map_to_lists, join_lists, join_lists), items, slots)
    expected = run_sequentially(enumerate(items), map_to_lists, join_lists)
    assert comparable(got) == comparable(expected)


keys_in_order = st.sampled_from(
    [
        st.text(max_size=2),
        st.one_of(st.integers(), st.floats(), st.none(), st.booleans()),
        st.tuples(st.one_of(st.none(), st.integers(0, 3)), st.text(max_size=1)),
    ]
)


@pytest.mark.slow
@given(
    items=keys_in_order.flatmap(lambda keys: st.lists(st.tuples(keys, st.integers()), max_size=60)),
    size=ring_sizes,
    slots=slots,
)
@quick
def test_sorted_job_matches_sequential_run(ring_of, items, size, slots):
    got = run(ring_of(size), Job(map_to_itself, reduce_to_list, sort=True), items, slots)
    expected = run_sequentially(enumerate(items), map_to_itself, reduce_to_list)
    assert repr(list(got.items())) == repr([(key, expected[key]) for key in in_order(expected)])


@pytest.mark.slow
@given(
    data=st.dictionaries(st.one_of(st.text(max_size=3), st.integers()), st.integers()),
    size=ring_sizes,
)
@quick
def test_mapping_input_matches_sequential_run(ring_of, data, size):
    def map(key, value):
        return [(value % 3, key)]

    got = run(ring_of(size), Job(map, reduce_to_list), data, 2)
    assert got == run_sequentially(data.items(), map, reduce_to_list)


lines = st.lists(
    st.text(st.characters(exclude_characters="\n\r", exclude_categories=["Cs"]), max_size=12),
    max_size=30,
)


@pytest.mark.slow
@given(
    files=st.lists(st.tuples(lines, st.booleans()), min_size=1, max_size=12),
    ending=st.sampled_from(["\n", "\r\n"]),
    size=ring_sizes,
    slots=slots,
)
@quick
def test_file_input_matches_sequential_run_over_lines(
    ring_of, tmp_path_factory, files, ending, size, slots
):
    folder = tmp_path_factory.mktemp("files")
    paths, records = [], []
    for number, (file_lines, last_ends) in enumerate(files):
        path = folder / f"{number}.txt"
        if file_lines and file_lines[-1] == "":
            # An empty last line exists only if it ends with a newline.
            last_ends = True
        text = ending.join(file_lines) + (ending if last_ends and file_lines else "")
        path.write_bytes(text.encode())
        paths.append(path)
        records += enumerate(file_lines)

    def map(number, line):
        return [(word, (number, line)) for word in line.split()] + [("lines", number)]

    got = run(ring_of(size), Job(map, reduce_to_list), paths, slots)
    assert got == run_sequentially(records, map, reduce_to_list)


@pytest.mark.parametrize("count", [0, 1, 15, 16, 17, 1000])
def test_input_of_any_length_matches_sequential_run(ring_of, count):
    def map(number, item):
        return [(item % 7, number)]

    items = range(count)
    expected = run_sequentially(enumerate(items), map, reduce_to_list)
    assert run(ring_of(3), Job(map, reduce_to_list), items, 3) == expected
    assert run(ring_of(3), Job(map, reduce_to_list), iter(items), 3) == expected
