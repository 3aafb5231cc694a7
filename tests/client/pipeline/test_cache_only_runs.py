"""With ``calls_max=0`` and a default, a run returns cached results and makes no calls."""

import pytest
from expected_warnings import may_start_over

from map_reduce import Options

pytestmark = pytest.mark.long


@pytest.mark.parametrize("dedupe", [False, True])
@pytest.mark.parametrize("form", ["loop", "column", "batches"])
@may_start_over
def test_uncached_items_get_default_if_calls_max_is_zero(worker_server, calls, form, dedupe):
    spell = calls.wrap("call", str)
    options = Options(cache=True, on_bad_record="skip:5%")

    def run(numbers, **limits):
        limits |= {"concurrency": 2, "default": None, "dedupe": dedupe}
        if form == "loop":
            return list(worker_server.map(spell, numbers, options=options, **limits))
        rows = worker_server.read([{"n": n} for n in numbers], options=options)
        if form == "column":
            rows = rows.with_column("s", spell, "n", **limits)
        else:
            rows = rows.with_column("s", lambda ns: [*map(spell, ns)], "n", batch_size=8, **limits)
        return [row["s"] for row in rows.select("s").collect()]

    numbers = range(150)
    run([1, 140])
    assert run(numbers, calls_max=0) == [str(n) if n in (1, 140) else None for n in numbers]
    assert calls.count("call") == 2
    assert run(numbers) == run(numbers, calls_max=0) == [*map(str, numbers)]
    assert calls.count("call") == len(numbers)
