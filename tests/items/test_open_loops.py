"""What people see of a loop that has not ended."""

from functools import partial
from itertools import count

import pytest

from map_reduce import Options, ServerInterface, Skip
from map_reduce.client.progress import format_share_done
from map_reduce.errors import JobLostError


def test_a_job_that_takes_more_items_has_no_share_that_is_done(server):
    results = server.map(abs, count())
    next(results)
    (job,) = server.jobs()
    assert job.fraction == 0
    assert format_share_done(job.fraction, job.remaining_s, job.stages) == "open for more items"
    results.close()


def test_loops_say_that_their_server_was_closed(gate, capfd):
    wait = gate.waiter()

    def block(number):
        return number < 1 or wait()

    with ServerInterface(slots=2, quiet=True) as server:
        mapped = partial(server.map, abs, range(10**9))
        loops = [
            mapped(),
            mapped(options=Options(on_bad_record=Skip(share=0.5))),
            iter(server.read(range(2)).map(block)),
        ]
        not_begun = [mapped(), iter(server.read(range(2)))]
        for loop in loops:
            next(loop)
    for loop in (*loops, *not_begun):
        with pytest.raises(JobLostError, match="Put the loop inside the `with` block"):
            list(loop)
    assert "result()" not in capfd.readouterr().err
