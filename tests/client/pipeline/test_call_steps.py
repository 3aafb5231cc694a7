"""Steps with a concurrency limit, a rate limit, retries or an ``async def`` function."""

import asyncio
import itertools

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, Retry, ServerInterface, maps, origin
from map_reduce.client.history.records import find_script_record
from map_reduce.client.history.replay import load_stored_functions, replay_call
from map_reduce.errors import ConfigError, FunctionError, MapError


async def double(number):
    await asyncio.sleep(0)
    return 2 * number


async def parse(text):
    return int(text)


def test_async_map_filter_flat_map_and_map_batches_return_expected_items(read):
    async def is_small(number):
        return number < 8

    async def twice(number):
        yield number
        yield number

    async def sizes(batch):
        return [(number, len(batch)) for number in batch]

    steps = read(range(9)).map(double).filter(is_small).flat_map(twice).map_batches(sizes, size=8)
    assert steps.collect() == [(number, 8) for number in (0, 0, 2, 2, 4, 4, 6, 6)]


def test_explain_shows_a_stage_for_each_step_and_calls_nothing(read, calls):
    ask = calls.wrap("ask")
    steps = read([1]).map(ask, concurrency=5, rate="600/min").map_batches(ask, 4, retry=2)
    text = steps.explain()
    assert (
        "read stage 1\n    map(noted), with at most 5 calls in flight and 10 calls per second\n"
        in text
    )
    assert "read stage 2\n    batches of 4\n" in text
    assert "read stage 3\n    map_batches(noted), with at most 2 calls per item\n" in text
    assert "map(noted)" in repr(steps)
    assert calls.count("ask") == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("finish", "expected"),
    [
        (lambda asked, read: asked.concat(asked).count(), 12),
        (lambda asked, read: asked.sort(reverse=True).collect(), [5, 4, 3, 2, 1, 0]),
        (lambda asked, read: asked.top(2), [5, 4]),
        (lambda asked, read: asked.join(read([3]), on=abs).collect(), [(3, 3)]),
        (lambda asked, read: asked.concat(asked).take(8), [0, 1, 2, 3, 4, 5, 0, 1]),
    ],
    ids=["branches", "sort", "top", "join", "first items of branches"],
)
def test_function_is_called_once_per_item(read, calls, finish, expected):
    asked = read(range(6)).map(calls.wrap("ask"), concurrency=3)
    assert finish(asked, read) == expected
    assert calls.count("ask") == 6


@pytest.mark.long
def test_take_processes_only_the_items_that_it_returns(read, calls):
    first, second = calls.wrap("first"), calls.wrap("second")
    steps = read(itertools.count()).map(first, concurrency=50).map(str).map(second, retry=2)
    assert steps.take(3) == ["0", "1", "2"]
    assert (calls.count("first"), calls.count("second")) == (3, 3)


@pytest.mark.long
def test_take_after_sort_processes_only_first_items(read, calls):
    steps = read(range(500)).sort(reverse=True).map(calls.wrap("ask"), concurrency=50)
    assert steps.take(2) == [499, 498]
    assert calls.count("ask") == 2


@pytest.mark.long
def test_take_processes_more_items_while_filter_drops_them(read, calls):
    asked = read(range(5000)).map(calls.wrap("ask"), concurrency=50)
    assert asked.filter(lambda number: number % 5 == 4).take(3) == [4, 9, 14]
    assert calls.count("ask") < 30


@pytest.mark.long
def test_take_processes_only_one_batch(read, calls):
    large = [str(number) * 50_000 for number in range(9)]
    steps = read(large).map_batches(calls.wrap("ask"), size=4, concurrency=5)
    assert steps.take(3) == large[:3]
    assert calls.count("ask") == 1


@pytest.mark.long
def test_origin_refers_to_input_file_and_line(read, letters):
    steps = read(letters).filter(lambda line: line != "a").map(lambda _: origin(), concurrency=2)
    assert steps.collect() == steps.take(5) == [(str(letters), 1), (str(letters), 2)]


@pytest.mark.long
def test_an_error_names_its_step_and_line_and_can_be_replayed(read, tmp_path):
    path = tmp_path / "numbers.txt"
    path.write_text("1\ntwo\n")
    job = read(path).map(parse).start()
    with pytest.raises(MapError, match=r"step 1, map\(parse\) at .*, at line 2 of .*numbers\.txt"):
        job.result()
    with pytest.raises(ValueError, match="'two'"):
        job.replay()

    async def as_in_a_notebook():
        job.replay()

    with pytest.raises(ValueError, match="'two'"):
        asyncio.run(as_in_a_notebook())


def test_a_step_that_has_failed_inline_can_be_replayed_by_another_program():
    with ServerInterface("inline", quiet=True) as server:
        job = server.read(["1", "two"]).map(parse).start()
        with pytest.raises(MapError):
            job.result()
    (call,) = find_script_record(job.id).failed_calls
    with pytest.raises(ValueError, match="'two'"):
        replay_call(call, *load_stored_functions(job.id), pdb=False)


@pytest.mark.long
def test_skipped_bad_record_does_not_shrink_later_batches(tmp_path):
    (path := tmp_path / "numbers.txt").write_text("1\nx\n2\n3\n")
    # Use a single slot, so that the task is not divided.
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        numbers = server.read(path, options=Options(on_bad_record="skip:1")).map(int)
        with warns_of_skipped("1 bad record"):
            assert numbers.map_batches(lambda batch: [batch], 4, retry=2).collect() == [[1, 2, 3]]


def test_invalid_call_limits_are_rejected_when_step_is_defined(read):
    items = read([1])
    for write, kind, message in [
        (lambda: items.map(str, concurrency=0), ConfigError, "at least 1"),
        (lambda: items.filter(str, rate=10), ConfigError, "600/min"),
        (lambda: items.flat_map(maps.words, retry=Retry()), ConfigError, "built-in"),
        (lambda: items.reduce_by_key(double), FunctionError, "only steps such as map"),
        (lambda: read([1], options=Options(rate="1/s")), ConfigError, r"map\(function, rate='1/s'"),
    ]:
        with pytest.raises(kind, match=message):
            write()


@pytest.mark.slow
@pytest.mark.workers
def test_system_exit_in_asyncio_task_is_reported_as_map_error(read):
    async def leave():
        raise SystemExit(3)

    async def delegate(number):
        return await asyncio.create_task(leave())

    with pytest.raises(MapError, match="SystemExit: 3"):
        read([1]).map(delegate).start().result(60)


@pytest.mark.long
@pytest.mark.parametrize("limits", [{"retry": 2}, {"concurrency": 4}], ids=str)
def test_step_continues_after_skipping_record_that_exits(server, limits):
    def check(number):
        if number % 40 == 17:
            raise SystemExit(3)
        return number

    numbers = server.read(range(400), options=Options(on_bad_record="skip:10"))
    with warns_of_skipped("10 bad records"):
        results = numbers.map(check, **limits).collect()
    assert results == [number for number in range(400) if number % 40 != 17]
