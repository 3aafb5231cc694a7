"""A limit that allows all items of a failed batch is enough."""

import warnings

from map_reduce import Options, ServerInterface


def invert(numbers):
    return [1 / number for number in numbers]


warnings.simplefilter("ignore")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    for limit, calls_max in (("skip:4", None), ("skip:50%", None), ("skip:4", 2)):
        numbers = server.read([1, 0, 0, 0, 1, 2, 4, 8], options=Options(on_bad_record=limit))
        print(numbers.map_batches(invert, 4, per_item=True, calls_max=calls_max).collect()[-4:])
