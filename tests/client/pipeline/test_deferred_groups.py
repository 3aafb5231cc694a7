"""Map tasks share slow steps on groups, and the results are those of the reduce task."""

import os
import tempfile
import threading
from collections import defaultdict

import pytest
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface, errors, origin, reducers
from map_reduce.client.pipeline.planning import deferred_groups

pytestmark = pytest.mark.workers

ROWS = [{"id": number} for number in range(40)]
IDS = [*range(40)]


def one_group(read, **options):
    return read(ROWS, options=Options(**options)).group_by(lambda _: "all")


def get_id(row):
    take_time(0.004)
    return row["id"]


def list_rows(group):
    return group[1]


def copy_rows(group):
    for row in group[1]:
        yield {**row}


def reuse_one_row(group):
    reused = {}
    for row in group[1]:
        reused["id"] = row["id"]
        yield reused


def add_locks_later(group):
    return [{**row, "lock": threading.Lock() if row["id"] > 30 else None} for row in group[1]]


@pytest.mark.parametrize("expand", [list_rows, copy_rows, reuse_one_row, add_locks_later])
def test_steps_after_rebalance_keep_order_and_are_called_once(read, calls, expand):
    rows = one_group(read).flat_map(expand).rebalance()
    assert rows.map(calls.wrap("step", get_id)).collect() == IDS
    assert calls.count("step") == len(IDS)


@pytest.mark.parametrize("container", [list, iter])
def test_items_keep_sharing_a_mutable_object(read, container):
    def share_a_list(group):
        seen = []
        return container([(row, seen) for row in group[1]])

    def count_earlier(pair):
        row, seen = pair
        seen.append(get_id(row))
        return len(seen) - 1

    assert one_group(read).flat_map(share_a_list).rebalance().map(count_earlier).collect() == IDS


def test_step_runs_while_the_temporary_file_of_its_generator_exists(read):
    def unpack(group):
        with tempfile.TemporaryDirectory() as folder:
            yield from ((row, folder) for row in map(dict, group[1]))

    def read_id(pair):
        return get_id(pair[0]) if os.path.exists(pair[1]) else None

    assert one_group(read).flat_map(unpack).rebalance().map(read_id).collect() == IDS


def test_generator_sees_the_changes_of_a_late_step(read):
    def retry_failed(group):
        for row in group[1]:
            job = {**row}
            yield job
            if job.get("has_failed"):
                yield {"id": -1}

    def run(job):
        job["has_failed"] = get_id(job) == 38
        return job["id"]

    ids = one_group(read).flat_map(retry_failed).rebalance().map(run)
    assert ids.collect() == [*IDS[:39], -1, 39]


def test_steps_with_hidden_state_stay_in_one_worker(read):
    counts = defaultdict(int)

    def count():
        counts["rows"] += 1
        return counts["rows"] - 1

    rows = one_group(read).flat_map(list_rows).rebalance()
    assert rows.map(lambda row: get_id(row) - count()).collect() == [0] * len(IDS)


def test_later_stages_get_the_results_of_deferred_steps(read):
    ids = one_group(read).flat_map(list_rows).rebalance().map(get_id)
    assert ids.filter(lambda number: number % 2).count() == 20
    assert ids.sort(reverse=True).collect() == IDS[::-1]
    assert ids.map(lambda number: (0, number)).reduce_by_key(reducers.sum).collect() == [(0, 780)]


def test_later_stage_gets_an_iterator_of_a_deferred_group_as_a_list(read):
    lazy = one_group(read).rebalance().map(lambda group: iter(group[1]))
    assert lazy.count_by(len).collect() == [(40, 1)]


@pytest.mark.parametrize("fail", [lambda _: 1 / 0, lambda _: origin()], ids=["error", "origin"])
def test_failure_of_a_deferred_step_names_its_group(read, fail):
    with pytest.raises(errors.ReduceError, match="key 'all'"):
        one_group(read).rebalance().map(fail).collect()


@pytest.mark.parametrize(
    ("step", "options", "expected"),
    [
        (lambda _: os.getpid(), {}, {1: (0, True)}),
        (lambda group: sum(row["id"] for row in group[1]), {}, {}),
        (lambda _: os.getpid(), {"on_bad_record": "skip"}, {}),
        (lambda _: os.getpid(), {"seed": 1}, {}),
    ],
    ids=["library call", "built-in functions", "bad records", "seed"],
)
def test_which_groups_can_be_deferred(read, monkeypatch, step, options, expected):
    found = []
    find = deferred_groups.find_deferrals

    def record(*arguments, **keywords):
        found.append(find(*arguments, **keywords))
        return found[-1]

    monkeypatch.setattr(deferred_groups, "find_deferrals", record)
    one_group(read, **options).map(step).collect()
    assert found[-1] == expected


@pytest.mark.parametrize("expand", [list_rows, copy_rows])
def test_workers_share_a_large_group_after_rebalance(read, tmp_path, calls, expand):
    def meet(row):
        take_time(0.06 if row["id"] == 1 else 0.002)
        # A generator's first items are watched, and so stay in their task.
        if row["id"] > 20:
            (tmp_path / f"{os.getpid()}.pid").touch()
            eventually(lambda: len([*tmp_path.glob("*.pid")]) >= 2)
        return row["id"]

    rows = one_group(read).flat_map(expand).rebalance()
    assert rows.map(calls.wrap("step", meet)).collect() == IDS
    # A retry would bring in a second worker too.
    assert calls.count("step") == len(IDS)


def test_item_that_names_a_generators_scratch_file_is_not_deferred(read, tmp_path):
    scratch = tmp_path / "page"

    def extract(group):
        for row in group[1]:
            scratch.write_text(str(row["id"]))
            yield str(scratch)

    def recognize(name):
        take_time(0.06 if scratch.read_text() == "1" else 0.002)
        with open(name) as file:
            return int(file.read())

    assert one_group(read).flat_map(extract).rebalance().map(recognize).collect() == IDS


@pytest.mark.long
def test_groups_of_one_partition_run_concurrently(tmp_path):
    months = ["January", "February", "March", "April", "May", "June", "July", "August"]
    months += ["September", "October", "November", "December"]

    def meet(group):
        (tmp_path / group[0]).touch(exist_ok=False)
        eventually(lambda: len([*tmp_path.iterdir()]) == len(months))
        return group[0]

    with ServerInterface("embedded", slots=len(months), quiet=True) as server:
        assert sorted(server.read(months).group_by(str).map(meet).collect()) == sorted(months)
