"""Tests in which thread, when and how often ``ServerInterface("inline")`` calls functions."""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import os
import subprocess
import threading
import weakref
from collections.abc import Iterator
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from map_adapters import Way, by_lane, by_map, each_way
from waiting import eventually, take_time

from map_reduce import Options, Retry, ServerInterface
from map_reduce.errors import MapReduceError, MapReduceWarning
from map_reduce.messages.identifiers import Address
from map_reduce.mrjob import MRJob
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.server.discovery import find_cluster


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface("inline", quiet=True) as server:
        yield server


def test_environment_variable_selects_inline_mode_without_subprocesses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("MAP_REDUCE_ADDRESS", "inline")
    with mock.patch.object(subprocess, "Popen") as start, ServerInterface(quiet=True) as server:
        assert by_map(server, lambda _: threading.get_ident(), [0]) == [threading.get_ident()]
    start.assert_not_called()
    assert find_cluster(None) is None


def test_inline_with_port_is_treated_as_host_name() -> None:
    by_variable = find_cluster(None, {"MAP_REDUCE_ADDRESS": "inline:9000"})
    for found in (find_cluster("inline:9000", {}), by_variable):
        assert found is not None
        assert found.addresses == (Address("inline", 9000),)


def test_mrjob_program_is_rejected(server: ServerInterface, tmp_path: Path) -> None:
    class Echo(MRJob):
        def mapper(self, _: None, line: str) -> Iterator[tuple[str, int]]:
            yield line, 1

    (path := tmp_path / "lines.txt").write_text("a\n")
    before = Path.cwd(), dict(os.environ)
    with (
        MRJobRunner(Echo(["--no-conf", str(path)]), server) as runner,
        pytest.raises(Exception, match='cannot run with the address "inline"'),
    ):
        runner.run()
    assert (Path.cwd(), dict(os.environ)) == before


@each_way
def test_items_and_results_are_copied_and_keep_their_class(
    server: ServerInterface, way: Way
) -> None:
    @dataclass
    class Box:
        content: list[int]

        def fill(self) -> Box:
            self.content.append(1)
            return self

    box, fill = Box([]), Box.fill
    assert way(server, Box.fill, [box]) == [Box([1])]
    assert box == Box([])
    assert Box.fill is fill


class Marker:
    pass


MISSING = Marker()


@each_way
def test_sentinel_object_keeps_its_identity(server: ServerInterface, way: Way) -> None:
    assert way(server, lambda item: item is MISSING, [MISSING, Marker()]) == [True, False]


@each_way
@pytest.mark.parametrize("kind", [ValueError, OSError])
@pytest.mark.sampled
def test_failed_call_is_not_retried(server: ServerInterface, way: Way, kind: type) -> None:
    function = mock.Mock(side_effect=[*range(30), kind("bad"), *range(9)])
    with pytest.raises(kind, match="bad"):
        way(server, function, [*range(40)])
    called = [call.args[0] for call in function.call_args_list]
    assert called == [*range(31)]


@each_way
@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
@pytest.mark.sampled
def test_exit_exceptions_propagate_unchanged(server: ServerInterface, way: Way, kind: type) -> None:
    function = mock.Mock(side_effect=kind)
    with pytest.raises(kind) as caught:
        way(server, function, [1])
    assert caught.type is kind
    assert function.call_count == 1
    assert way(server, abs, [-1]) == [1]


@each_way
@pytest.mark.long
def test_function_can_start_nested_run(server: ServerInterface, way: Way) -> None:
    assert way(server, lambda n: way(server, abs, [n, -n]), [1, 2]) == [[1, 1], [2, 2]]


@each_way
def test_calls_run_in_calling_thread(server: ServerInterface, way: Way) -> None:
    both = threading.Barrier(2, timeout=60)

    def meet(_: int) -> int:
        both.wait()
        return threading.get_ident()

    def run(_: int) -> bool:
        return way(server, meet, [1, 2]) == [threading.get_ident()] * 2

    with futures.ThreadPoolExecutor(2) as threads:
        assert all(threads.map(run, range(2)))


@pytest.mark.parametrize("limits", [{}, {"concurrency": 8}, {"retry": 2}, {"rate": "1000/s"}])
def test_calls_are_made_lazily(server: ServerInterface, limits: Any) -> None:
    function = mock.Mock(side_effect=abs)
    results = server.map(function, itertools.count(), **limits)
    for number in range(20):
        assert (next(results), function.call_count) == (number, number + 1)
    results.close()


@pytest.mark.parametrize("limits", [{}, {"concurrency": 8}])
def test_skipped_item_is_not_retried(server: ServerInterface, limits: Any) -> None:
    function = mock.Mock(side_effect=[1, OSError("bad"), 3])
    with pytest.warns(MapReduceWarning):
        results = [*server.map(function, "abc", options=Options(on_bad_record="skip"), **limits)]
    assert results == [1, 3]


def test_retry_and_calls_max_are_honored(server: ServerInterface) -> None:
    function = mock.Mock(side_effect=[OSError(), 1, 2, 3])
    results = server.map(function, "abc", retry=Retry(2, backoff_s=0.001), calls_max=3)
    assert [next(results), next(results)] == [1, 2]
    with pytest.raises(MapReduceError, match="calls_max"):
        next(results)
    assert function.call_count == 3


def test_calls_max_stops_pipeline(server: ServerInterface) -> None:
    function = mock.Mock(side_effect=abs)
    with pytest.raises(MapReduceError, match="calls_max"):
        server.read([1, 2, 3]).map(function, calls_max=2).collect()
    assert function.call_count == 2


def test_gpu_requirement_is_ignored(server: ServerInterface) -> None:
    options = Options(gpus_per_worker=8)
    assert [*server.map(abs, [-1], options=options)] == [1]
    assert server.read([-1], options=options).map(abs).collect() == [1]


def test_timeout_is_not_enforced(server: ServerInterface) -> None:
    assert [*server.map(take_time, [0.3], options=Options(timeout_s=0.1), retry=1)] == [None]


def test_async_function_runs_in_calling_thread(server: ServerInterface) -> None:
    async def identify(_: int) -> int:
        await asyncio.sleep(0)
        return threading.get_ident()

    async def main() -> list[int]:
        return by_lane(server, identify, [1])

    assert by_map(server, identify, [1, 2]) == [threading.get_ident()] * 2
    # The caller's event loop is blocked, so the calls run in another thread.
    assert len(asyncio.run(main())) == 1


def test_a_future_is_done_when_submit_returns(server: ServerInterface) -> None:
    initializer = mock.Mock()
    with server.executor(initializer=initializer, max_tasks_per_child=1) as executor:
        nested = executor.submit(lambda: executor.submit(abs, -1).result())
        assert nested.done()
        assert [nested.result(), *executor.map(pow, [2, 3], [2, 2])] == [1, 4, 9]
    initializer.assert_called_once_with()


def test_failing_initializer_breaks_executor(server: ServerInterface) -> None:
    with server.executor(initializer=mock.Mock(side_effect=ValueError)) as executor:
        assert isinstance(executor.submit(abs, 1).exception(), BrokenProcessPool)
        with pytest.raises(BrokenProcessPool):
            executor.submit(abs, 1)


@pytest.mark.long
def test_joblib_calls_do_not_grow_the_stack(server: ServerInterface) -> None:
    joblib = pytest.importorskip("joblib")
    parallel = joblib.Parallel(backend=server.joblib_backend(), batch_size=1)
    depths = parallel(joblib.delayed(lambda: len(inspect.stack(0)))() for _ in range(20))
    assert len(set(depths[1:])) <= 2


def test_polled_job_finishes(server: ServerInterface) -> None:
    job = server.read([1, 2]).map(abs).start()
    eventually(lambda: job.state == "done")
    assert job.result() == [1, 2]


def test_mapped_function_is_garbage_collected(server: ServerInterface) -> None:
    def function(item: int) -> int:
        return item

    reference = weakref.ref(function)
    by_map(server, function, [1])
    server._session.flush()
    del function
    gc.collect()
    assert reference() is None


@dataclass(frozen=True)
class CacheQuery:
    number: int


def answer(question: CacheQuery, *, calls: Path) -> CacheQuery:
    with calls.open("a") as file:
        file.write(".")
    return CacheQuery(-question.number)


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}])
@pytest.mark.parametrize("addresses", [("inline", "embedded"), ("embedded", "inline")])
def test_inline_mode_and_worker_processes_share_cache(
    addresses: Any, limits: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    calls, questions = str(tmp_path / "calls"), [*map(CacheQuery, range(3))]
    for address in addresses:
        with ServerInterface(address, slots=1, quiet=True) as server:
            results = server.map(
                lambda question: answer(question, calls=Path(calls)),
                questions,
                options=Options(cache=True),
                **limits,
            )
            assert [*results] == [CacheQuery(0), CacheQuery(-1), CacheQuery(-2)]
        assert Path(calls).read_text() == "..."


def test_cached_function_can_mutate_captured_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path))
    seen: list[int] = []
    with ServerInterface("inline", quiet=True) as server:
        results = server.map(lambda n: seen.append(n) or -n, [1, 2, 3], options=Options(cache=True))
        assert [*results] == [-1, -2, -3]
    assert seen == [1, 2, 3]
