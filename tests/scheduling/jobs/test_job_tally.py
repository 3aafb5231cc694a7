"""The sums of the counters and skipped records of tasks."""

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.messages import BAD_RECORDS_KEPT_MAX, COUNT_MAX, COUNTERS_MAX, BadRecord, Tally
from map_reduce.scheduling.jobs.tally import JobTally


def records(*names):
    return tuple(BadRecord(name, "", "ValueError") for name in names)


tallies = st.builds(
    lambda counters, skipped: Tally(tuple(sorted(counters.items())), skipped, skipped * 2),
    st.dictionaries(st.sampled_from("abcd"), st.integers(-9, 9)),
    st.integers(0, 3),
)


@given(st.lists(st.tuples(st.integers(0, 5), tallies), max_size=30))
def test_totals_stay_correct_as_tasks_are_added_and_removed(steps):
    job, inside = JobTally(), {}
    # Add the task if it is absent, and remove it otherwise.
    for task, tally in steps:
        if task in inside:
            job.subtract("map", task, inside.pop(task)[1])
        else:
            inside[task] = tally, job.add("map", task, tally)
        sums = {}
        for told, _ in inside.values():
            for name, count in told.counters:
                sums[name] = sums.get(name, 0) + count
        assert job.counters == sums
        assert job.records_skipped == sum(told.records_skipped for told, _ in inside.values())
        assert job.keys_skipped == sum(told.keys_skipped for told, _ in inside.values())


def test_skipped_records_are_listed_in_task_order():
    job = JobTally()
    job.add("map", 7, Tally(records_skipped=2, skipped=records("h1", "h2")))
    job.add("reduce", 0, Tally(keys_skipped=1, skipped=records("k")))
    job.add("map", 2, Tally(records_skipped=1, skipped=records("c")))
    assert [bad.where for bad in job.shown().skipped] == ["c", "h1", "h2", "k"]
    assert job.skipped == 4


def test_skipped_record_list_is_capped_but_count_is_exact():
    job = JobTally()
    many = records(*map(str, range(BAD_RECORDS_KEPT_MAX)))
    first = job.add("map", 1, Tally(records_skipped=1, skipped=records("first")))
    job.add("map", 0, Tally(records_skipped=500, skipped=many))
    assert len(job.shown().skipped) == BAD_RECORDS_KEPT_MAX
    assert job.shown().records_skipped == 501
    job.subtract("map", 1, first)
    assert len(job.shown().skipped) == BAD_RECORDS_KEPT_MAX - 1
    job.add("map", 1, Tally(records_skipped=1, skipped=records("again")))
    assert job.shown().skipped[-1].where == "again"


def test_too_many_counters_or_counter_overflow_is_reported():
    job = JobTally()
    for task in range(COUNTERS_MAX):
        job.add("map", task, Tally(((f"c{task}", 1),)))
    assert not job.counter_problem()
    job.add("map", COUNTERS_MAX, Tally((("more", 1),)))
    assert "more than 100 counters" in job.counter_problem()
    job = JobTally()
    job.add("map", 0, Tally((("x", COUNT_MAX),)))
    assert not job.counter_problem()
    job.add("map", 1, Tally((("x", 1),)))
    assert "'x' is too large" in job.counter_problem()
