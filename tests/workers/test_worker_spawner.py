"""How the spawner chooses, replaces and evicts fake fork servers."""

from types import SimpleNamespace

import pytest

from map_reduce.errors import ConfigError
from map_reduce.execution.shuffle import memory
from map_reduce.workers.exit_status import EXIT_HAS_THREADS
from map_reduce.workers.frames import Imported
from map_reduce.workers.interface import JobKey
from map_reduce.workers.pool import spawner
from map_reduce.workers.pool.spawner import WorkerSpawner

JOB = JobKey("job", b"")


class FakeFork:
    is_overdue = False

    def __init__(self, server):
        self.fork_server = server
        self.modules = server.modules

    def close(self):
        pass


class FakeInterpreter:
    def __init__(self, *arguments):
        self.fork_server = None


class FakeServer:
    status = fork_error = None
    pid = users = 0
    is_serving = is_current = has_all_variables = True
    is_ended = is_importing = False

    def __init__(self, packages):
        self.modules = dict.fromkeys(packages)
        self.spares = set()

    def has(self, names):
        return self.modules.keys() >= set(names)

    def import_more(self, names):
        self.modules = self.modules | dict.fromkeys(names)

    def is_fresh(self):
        return self.is_current

    def fork(self, *arguments):
        assert not self.is_ended
        if self.fork_error:
            raise self.fork_error
        return FakeFork(self)

    def await_end(self):
        self.status = -9
        return True

    def await_imports(self, within_s):
        return self.status is None

    def error_output(self):
        return "Traceback\n  File x\nImportError: no"

    def end(self):
        self.is_ended = True


@pytest.fixture(autouse=True)
def servers(monkeypatch):
    started = []

    def start(launch, prestarted=None, packages=(), variables=None):
        started.append(FakeServer(packages))
        return started[-1]

    thread = SimpleNamespace(start=lambda: None, join=lambda: None)
    for name, value in {
        "ForkServer": start,
        "ForkedProcess": FakeFork,
        "InterpreterProcess": FakeInterpreter,
        "HAS_FORK_SERVER": True,
        "threading": SimpleNamespace(**vars(spawner.threading) | {"Thread": lambda **_: thread}),
        "sys": SimpleNamespace(modules={}),
        "read_process_memory": lambda pid: 100,
        "read_process_limits": lambda pid: "",
    }.items():
        monkeypatch.setattr(spawner, name, value)
    monkeypatch.setattr(memory, "get_machine_memory", lambda: 10_000)
    return started


def start(workers, imports=b"", **options):
    ends = SimpleNamespace(fileno=lambda: -1, child_end=-1)
    return workers.start(ends, ends, -1, imports, **options)


def report_imports(workers, imports, *jobs):
    for job in jobs:
        workers.record_slow_imports(JobKey(job, b"", imports), Imported(("numpy",), {}))


def ended(servers):
    return [server.is_ended for server in servers]


def test_outdated_server_is_replaced_and_exits_with_its_last_worker(servers):
    workers = WorkerSpawner(None)
    old = [start(workers), start(workers)]
    assert workers.is_fresh(old[0], JOB)
    servers[0].is_current = False
    assert workers.is_fresh(old[0], JOB)
    assert not workers.is_fresh(old[0], JobKey("next", b""))
    new = start(workers)
    assert new.fork_server is servers[1]
    assert not workers.is_fresh(old[0], JOB)
    workers.release_process(new)
    for process, expected in zip(old, ([False, False], [True, False]), strict=True):
        workers.release_process(process)
        assert ended(servers) == expected
    workers.close()
    assert ended(servers) == [True, True]


def test_only_killed_server_that_has_served_is_restarted(servers):
    for status, was_serving, is_slow in [(-9, True, False), (-9, False, True), (0, True, True)]:
        workers = WorkerSpawner(None)
        workers.prepare()
        server = servers[-1]
        server.status, server.is_serving = status, was_serving
        assert (start(workers).fork_server is None) == workers.is_slow == is_slow
        assert server.is_ended


def test_overloaded_server_is_bypassed_and_dead_or_stuck_one_replaced(servers):
    workers = WorkerSpawner(None)
    workers.prepare()
    servers[0].fork_error = BlockingIOError()
    assert start(workers).fork_server is None
    servers[0].fork_error = ConnectionError()
    process = start(workers)
    process.is_overdue = True
    workers.release_process(process)
    assert start(workers).fork_server is servers[2]
    assert ended(servers) == [True, True, False]


def test_imports_repeated_by_second_job_are_preloaded_once(servers):
    workers = WorkerSpawner(None)
    report_imports(workers, b"list", "a", "a")
    assert not servers
    report_imports(workers, b"list", "b", "c")
    (server,) = servers
    server.is_serving = False
    assert not workers.has_packages(b"list")
    server.is_serving = True
    assert workers.has_packages(b"list")
    used = [start(workers, imports).fork_server for imports in (b"list", b"other", b"", None)]
    assert used == [server, *[servers[1]] * 3]


def test_failed_preload_is_not_repeated(servers):
    workers = WorkerSpawner(None)
    report_imports(workers, b"list", "a", "b")
    servers[0].status = 1
    assert not workers.has_packages(b"list")
    report_imports(workers, b"list", "c")
    assert ended(servers) == [True]


def test_least_recently_used_server_is_evicted_above_count_limit(servers):
    workers = WorkerSpawner(None)
    for imports in (b"1", b"2", b"3"):
        report_imports(workers, imports, "a", "b")
    assert workers.has_packages(b"1")
    report_imports(workers, b"4", "a", "b")
    assert ended(servers) == [False, True, False, False]


def test_server_that_exceeds_memory_budget_alone_is_not_restarted(servers, monkeypatch):
    for total in (400, 399):
        monkeypatch.setattr(memory, "get_machine_memory", lambda total=total: total)
        report_imports(WorkerSpawner(None), b"list", "a", "b", "c")
    assert ended(servers) == [False, True]


def test_script_extends_idle_server_but_not_busy_one(servers):
    workers = WorkerSpawner(None, in_script=True)
    workers.preload(["numpy"])
    workers.preload(["pandas"])
    spare = start(workers, is_spare=True)
    first = start(workers, b"pyarrow")
    assert servers == [spare.fork_server] == [first.fork_server]
    assert servers[0].has(["numpy", "pyarrow.parquet"])
    assert not workers.is_fresh(spare, JOB)
    assert start(workers, b"numpy").fork_server is servers[0]
    assert start(workers, b"pandas").fork_server is servers[1]


def test_job_never_forks_from_server_with_configurable_package_that_it_did_not_request(servers):
    workers = WorkerSpawner(None, in_script=True)
    assert start(workers, b"numpy openai").fork_server.has(["openai"])
    # Another job makes the spawner register the loaded server as ready.
    start(workers, b"numpy openai")
    assert "openai" not in start(workers, b"numpy").fork_server.modules


def test_general_server_is_converted_only_if_it_has_only_spares(servers):
    for spares, changes, is_converted in [
        ([], {}, False),
        ([True], {}, True),
        ([True, False], {}, False),
        ([True], {"has_all_variables": False}, False),
        ([True], {"is_current": False}, False),
    ]:
        workers = WorkerSpawner(None, in_script=True)
        workers.prepare()
        general = servers[-1]
        for is_spare in spares:
            start(workers, is_spare=is_spare)
        vars(general).update(changes)
        assert (start(workers, b"numpy").fork_server is general) == is_converted
        assert start(workers, None).modules == {}


def test_script_stops_preloading_after_two_failures(servers):
    workers = WorkerSpawner(None, in_script=True)
    for imports in (b"numpy", b"pandas"):
        start(workers, imports).fork_server.status = 1
        assert not start(workers, imports).modules
    assert not start(workers, b"pyarrow").modules


def test_named_modules_are_preloaded_for_all_unlimited_jobs(monkeypatch):
    for in_script in (False, True):
        workers = WorkerSpawner(None, in_script=in_script)
        workers.preload_named(["mine"])
        used = [[*start(workers, imports).modules] for imports in (b"", b"other", None)]
        assert used == [["mine"], ["mine"], []]
        assert not workers.has_packages(b"other")
    for status, text in [(1, ": ImportError: no$"), (EXIT_HAS_THREADS, "starts threads")]:
        monkeypatch.setattr(FakeServer, "status", status)
        with pytest.raises(ConfigError, match=text):
            WorkerSpawner(None).preload_named(["mine"])


def test_job_does_not_wait_for_server_that_mostly_imports_other_packages(servers):
    for is_importing, packages, is_shared in [
        (True, ["numpy", "a"], True),
        (True, ["numpy", "a", "b"], False),
        (False, ["numpy", "a", "b"], True),
    ]:
        workers = WorkerSpawner(None, in_script=True)
        workers.preload(["numpy"])
        server = servers[-1]
        server.modules = dict.fromkeys(packages)
        server.is_serving, server.is_importing = False, is_importing
        assert (start(workers, b"numpy x").fork_server is server) == is_shared


def test_pipelines_are_announced_once_and_only_to_general_server_in_use(servers):
    for packages, expected in [([], [True, False]), (["numpy"], [False, False])]:
        workers = WorkerSpawner(None, in_script=True)
        assert not workers.preload_pipelines()
        workers.prepare()
        servers[-1].import_pipelines = lambda: None
        workers.preload(packages)
        assert [workers.preload_pipelines() for _ in range(2)] == expected


def test_no_server_is_started_if_system_cannot_fork(servers, monkeypatch):
    monkeypatch.setattr(spawner, "HAS_FORK_SERVER", False)
    for in_script in (False, True):
        workers = WorkerSpawner(None, in_script=in_script)
        workers.preload_named(["mine"])
        report_imports(workers, b"numpy", "a", "b")
        assert start(workers, b"numpy").fork_server is None
    assert not servers
