"""The node table, the task queue and the running attempts, without a scheduler."""

import random
from itertools import count, product

from scheduling_fakes import member

from map_reduce.messages import Allowance, AttemptId, CallStatus, Counts, Running
from map_reduce.messages.identifiers import identifier_of
from map_reduce.messages.tally import Failures
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.running import OCCUPIED_S, RunningAttempts
from map_reduce.scheduling.jobs.task_queue import TaskQueue, assign_tasks
from map_reduce.scheduling.jobs.tasks import REST_S_MAX, SLOW_LAG, MapTask, ReduceTask


def make_task(index=0, **fields):
    return MapTask(index, size_bytes=1000, records=100, **fields)


class Cluster:
    def __init__(self, *slots, replicas=1):
        self.table, self.progress = NodeTable(replicas), ProgressCounter(0, 0.0)
        self.table.update([NodeSlots(member(port), n) for port, n in enumerate(slots, 1)], 0.0)
        self.nodes = [*self.table]
        self.running = RunningAttempts(self.table, self.progress)
        self._numbers = count()

    def start(self, node, task=None, now_s=0.0):
        task = task or make_task()
        id_ = AttemptId("job", task.phase, task.index, next(self._numbers), first=task.place[1])
        return self.running.start_attempt(id_, task, node, 1000, now_s)

    def assign(self, tasks, sources_max=1000, in_order=False):
        """Start the assigned tasks, and return the task indices of each node."""
        for task, node in assign_tasks(
            TaskQueue(tasks), self.table, 10, sources_max, in_order=in_order
        ):
            self.start(node, task)
        return [[id_.task for id_ in node.attempts] for node in self.nodes]


def test_capacity_and_slots_stay_consistent_as_attempts_start_and_end():
    for seed in range(12):
        rng, cluster, resting = random.Random(seed), Cluster(0, 1, 2, 3), {}
        table = cluster.table
        for now_s in range(60):
            node, action = rng.choice(cluster.nodes[1:]), rng.random()
            if action < 0.5:
                cluster.start(node, now_s=now_s)
            elif action < 0.8 and node.attempts:
                waiting = [attempt for attempt in node.attempts.values() if attempt.waits]
                cluster.running.end(rng.choice([*node.attempts.values()]), now_s)
                promoted = [attempt for attempt in waiting if not attempt.waits]
                assert all(attempt.since_s == now_s for attempt in promoted)
            elif action < 0.85:
                table.rest(node, 3, now_s)
                resting[node] = now_s + 3
            elif action < 0.9:
                node.reader = False
                table.update_node_group(node)
            elif seed % 2:
                table.record_task_time(0.0)
            table.end_expired_backoffs(now_s)
            active = [node for node in cluster.nodes[1:] if resting.get(node, 0) <= now_s]
            assert [*table.list_active_nodes()] == active
            for readers_only, queueing in product([False, True], repeat=2):
                assert set(table.with_capacity(readers_only, queueing)) == {
                    node
                    for node in active
                    if node.reader or not readers_only
                    if node.queued < queueing * (2 * node.slots if table.has_short_tasks else 1)
                }
            attempts = [*node.attempts.values()]
            assert [a.waits for a in attempts] == [n >= node.slots for n in range(len(attempts))]
            slots = [attempt.slot for attempt in attempts[: node.slots]]
            assert len({*slots} & {*range(node.slots)}) == len(slots)


def test_node_list_keeps_latest_incarnations_and_rotates_to_first_node():
    listed = [NodeSlots(member(port), port) for port in (3, 1, 2)]
    for table, ports in [(NodeTable(1, 4), [2, 3, 1]), (NodeTable(1, 4, member(3)), [3, 1, 2])]:
        assert table.update(listed, 0.0) == []
        assert [node.slots for node in table] == ports
    gone = table.update([NodeSlots(member(1, 2), 5), listed[1], NodeSlots(member(2), 4)], 0.0)
    assert {node.member for node in gone} == {member(1), member(3)}
    assert {node.member for node in table.with_capacity(False, True)} == {member(1, 2), member(2)}
    assert table.slots_total == 9


def test_tasks_count_as_short_with_hysteresis():
    table, states = NodeTable(1), []
    for seconds in (0.05, 0.04, 0.24, 0.2, 0.0, 0.0, 0.0, 0.0):
        table.record_task_time(seconds)
        states.append(table.has_short_tasks)
    assert states == [False, True, True, False, False, False, False, True]


def test_backoff_doubles_up_to_its_maximum():
    [node] = Cluster(1).nodes
    assert [node.record_rejection() for _ in range(7)] == [0.25, 0.5, 1, 2, 4, 5, 5]


def test_replicas_are_expected_on_the_successors_of_a_block():
    cluster = Cluster(1, 1, 1, 1, 1, replicas=2)
    for block in map(str, range(20)):
        key = identifier_of(block)
        ring = sorted(cluster.nodes, key=lambda n: (n.member.identifier < key, n.member.identifier))
        assert [cluster.table.has_replica(node, block) for node in ring] == [1, 1, 0, 0, 0]


def test_nodes_take_tasks_with_local_blocks_unless_order_matters():
    cluster = Cluster(1, 1)
    blocks = [
        next(block for block in map(str, count()) if cluster.table.has_replica(node, block))
        for node in cluster.nodes
    ]

    def assign(holders, in_order=False):
        tasks = [make_task(index, block=blocks[holder]) for index, holder in enumerate(holders)]
        return Cluster(1, 1).assign(tasks, in_order=in_order)

    assert assign([1]) == [[], [0]]
    assert assign([1, 1]) == [[1], [0]]
    assert assign([1, 1, 0]) == [[2], [0]]
    assert assign([1, 1, 0], in_order=True) == [[1], [0]]


def test_tasks_are_queued_on_fast_nodes_only_while_many_remain():
    for tasks, expected in [(4, [2, 2]), (8, [2, 2]), (9, [3, 2]), (20, [3, 3])]:
        assert [*map(len, Cluster(2, 2).assign(map(make_task, range(tasks))))] == expected
    cluster = Cluster(2, 2)
    cluster.nodes[0].lag = SLOW_LAG
    assert cluster.assign(map(make_task, range(20))) == [[3, 4], [0, 1, 2]]


def test_assignment_prefers_nodes_with_outputs_and_stops_at_source_limit():
    cluster = Cluster(4, 4)
    cluster.nodes[1].outputs[make_task()] = None
    tasks = [ReduceTask(index, first=0, last=1) for index in range(8)]
    assert cluster.assign(tasks, sources_max=30) == [[1], [0, 2]]


def test_queue_serves_retries_first_and_file_tasks_only_to_readers():
    cluster = Cluster(1, 1, 1)
    failed, reader, other = cluster.nodes
    other.reader = False
    retry = make_task(2, avoid=frozenset([failed.member]), readers_only=True)
    for node, expected in [(failed, [1, 3, 0]), (reader, [2, 1, 3, 0]), (other, [3, 0])]:
        queue = TaskQueue([make_task(0), make_task(1, readers_only=True), retry])
        queue.put_back(make_task(3))
        assert (queue.first_needing_reader(), queue.readers_only) == (retry, False)
        taken = []
        while queue.has_task_for_node(node, cluster.table):
            taken.append(queue.take(node, cluster.table, 0).index)
        assert taken == expected
        assert len(queue) == len([*queue]) == 4 - len(taken)
        assert queue.readers_only


def test_avoided_node_is_used_during_backoff_of_others_but_unfit_node_is_not():
    cluster = Cluster(1, 1)
    node, other = cluster.nodes
    both, own = frozenset([node.member, other.member]), frozenset([node.member])

    def can_run(**fields):
        return TaskQueue([make_task(**fields)]).has_task_for_node(node, cluster.table)

    assert not can_run(avoid=own)
    assert can_run(avoid=both, unfit=both)
    cluster.table.rest(other, 1.0, 0.0)
    assert can_run(avoid=own)
    assert not can_run(avoid=own, unfit=own)


def test_attempts_time_out_if_node_is_silent_or_does_not_list_them():
    cluster = Cluster(2)
    [node] = cluster.nodes
    first, second = cluster.start(node, now_s=10), cluster.start(node, now_s=12)

    def timed_out(now_s, silence_s, unlisted_s):
        return [
            attempt for attempt, _ in cluster.running.find_timed_out(now_s, silence_s, unlisted_s)
        ]

    assert timed_out(14, 4, 4) == []
    assert timed_out(15, 99, 4) == [first]
    cluster.running.record_status(first, Running(first.id, 0, 0), 15)
    assert timed_out(17, 99, 4) == [second]
    assert timed_out(15, 4, 99) == [first, second]
    assert (node.silent_since_s, node.rest_until_s) == (10, 15 + REST_S_MAX)
    assert cluster.running.find(first.id, node.member) is first
    assert cluster.running.find(first.id, member(9)) is None


def test_attempt_queued_behind_other_jobs_starts_with_first_sign_of_work():
    for signs in [(1, 0, 0), (0, 1, 0), (0, 0, 1)]:
        cluster = Cluster(1)
        attempt = cluster.start(cluster.nodes[0])
        cluster.running.mark_queued_behind_others(attempt, 1)
        cluster.running.record_status(attempt, Running(attempt.id, 0, 0), 2)
        assert (attempt.behind_others_s, attempt.node.taken_until_s) == (2, 2 + OCCUPIED_S)
        for now_s in (3, 4):
            cluster.running.record_status(attempt, Running(attempt.id, *signs), now_s)
        assert (attempt.is_queued, attempt.since_s, attempt.taken) == (False, 3, True)
        assert attempt.progressed_s == 3 * signs[1]


def test_running_progress_excludes_partial_outputs_and_outdated_reports():
    cluster = Cluster(1)
    running, progress = cluster.running, cluster.progress
    attempt = cluster.start(cluster.nodes[0], make_task(first=10))
    attempt.task.attempts_begun = 3
    for records in (31, 25):
        running.record_status(attempt, Running(attempt.id, records, 10 * records), 1)
        assert (progress.records, progress.input_bytes) == (30, 300)
    for at, left in [(20, 20), (30, 10)]:
        done = attempt.task
        running.advance_to_next_task(attempt, done.divide(at, 100), Counts(10, 100, extra_items=1))
        assert (progress.records, progress.input_bytes, done.attempts) == (left, 10 * left, ())
    assert (attempt.task.attempts_begun, attempt.task.withdrawn) == (3, 2)
    assert (attempt.size_bytes, attempt.piece_items) == (800, 22)
    running.record_status(attempt, Running(attempt.id, 51, 510), 2)
    assert (progress.records, progress.input_bytes) == (30, 300)
    running.end(attempt, 3)
    assert (progress.records, progress.input_bytes, attempt.task.attempts) == (0, 0, ())


def test_item_progress_counts_finished_calls_and_ignores_backups():
    cluster = Cluster(4)
    [node] = cluster.nodes
    cluster.progress.add(Counts(1000, extra_items=200))
    cluster.start(node)
    original, calling = cluster.start(node), cluster.start(node)
    backup = cluster.start(node, original.task)
    calling.piece_items, calling.piece_skips = 5, 1
    calls = CallStatus(Allowance(), finished=35, failures=Failures(4))
    for attempt, status in [(original, None), (backup, None), (calling, calls)]:
        report = Running(attempt.id, 8, 0, calls=status, failures=Failures(2))
        cluster.running.record_status(attempt, report, 1)
    items = cluster.running.count_items(5000, Failures(10))
    assert (items.done, items.total, items.failures.count) == (1237, 5000, 15)
