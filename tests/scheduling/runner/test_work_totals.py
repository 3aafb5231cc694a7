"""The running totals of a node's work."""

from scheduling_fakes import died

from map_reduce.messages import Counts, MapOutput, ReduceOutput
from map_reduce.scheduling.runner.work_totals import WorkCounter, WorkTotals


def test_totals_add_up_by_phase_and_snapshots_do_not_change():
    counter = WorkCounter()
    empty = counter.totals()
    mapped = MapOutput("", (), Counts(bytes_in=10, spilled_bytes=1, user_s=0.5))
    reduced = ReduceOutput(None, Counts(bytes_in=200, spilled_bytes=3, user_s=4.0))
    for _ in range(2):
        for phase, outcome in ("map", mapped), ("map", died()), ("reduce", reduced):
            counter.attempt_ended(phase, outcome)
        counter.job_ended("done")
    counter.add_output("map", mapped)
    attempts = {("map", False): 2, ("map", True): 2, ("reduce", False): 2}
    assert counter.totals() == WorkTotals(attempts, {"done": 2}, 30, 400, 9, 9.5)
    assert empty == WorkTotals({}, {}, 0, 0, 0, 0.0)
