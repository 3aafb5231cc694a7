"""A batch that gives None because of one bad item loses only that item. Works since 0.5.0."""

from map_reduce import Options, ServerInterface


def invert(numbers):
    return [1 / number for number in numbers] if all(numbers) else None


with ServerInterface("embedded", slots=1, quiet=True) as server:
    numbers = server.read([1, 2, 0, 4], options=Options(on_bad_record="skip"))
    print(numbers.map_batches(invert).collect())
