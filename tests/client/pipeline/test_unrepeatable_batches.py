"""A failed batch loses only its bad item, even if its call cannot be undone."""

import pytest

from map_reduce import Options

pytestmark = [
    pytest.mark.workers,
    pytest.mark.filterwarnings("ignore:.*(as on_bad_record allows|with batches of one item)"),
]

SKIP = Options(on_bad_record="skip:1")
GOOD = [number for number in range(20) if number != 17]


def test_generator_that_fails_after_many_results(read):
    def render(numbers):
        for number in numbers:
            if number == 17:
                raise ValueError(number)
            yield from [number] * 5000

    handle = read([range(20)], options=SKIP).flat_map(list).map_batches(render).start()
    assert handle.result() == [number for number in GOOD for _ in range(5000)]
    assert [one.record for one in handle.bad_records()] == [[17]]


@pytest.mark.parametrize("make", [lambda n: (n for _ in "a"), lambda n: {n: 0}.keys()])
def test_items_that_contain_iterators(read, make):
    def unpack(rows):
        numbers = [number for row in rows for number in row["numbers"]]
        if 17 in numbers:
            raise ValueError(17)
        return numbers

    rows = read(range(20), options=SKIP).map(lambda number: {"numbers": make(number)})
    handle = rows.map_batches(unpack, size=10).start()
    assert (handle.result(), [one.source for one in handle.bad_records()]) == (GOOD, [17])


@pytest.mark.parametrize("seed", [None, 1])
def test_bad_record_is_the_batch_of_one_that_the_function_got(read, seed):
    numbers = read(range(20), options=Options(on_bad_record="skip:1", seed=seed))
    handle = numbers.map_batches(lambda batch: [1 / (n - 17) for n in batch], size=10).start()
    assert len(handle.result()) == len(GOOD)
    assert [one.record for one in handle.bad_records()] == [[17]]
