"""The fork server preloads the packages that a script's jobs repeatedly import."""

from __future__ import annotations

import itertools
import os
import pickle
import random
import subprocess
import sys
import types
from pathlib import Path
from typing import Any

import msgspec
import numpy.random
import pytest
from waiting import eventually
from worker_orders import (
    by_value,
    functions_of,
    order,
    process_pool,
    result_of,
    run,
    start,
    the_list,
)

from map_reduce import Parquet, ServerInterface, reducers
from map_reduce.messages import Functions
from map_reduce.pickling import arrival, process_settings, process_state
from map_reduce.shipping import installed_imports
from map_reduce.shipping.bundle import _prepend_bundle
from map_reduce.system import processes
from map_reduce.util.environment import looks_secret
from map_reduce.workers.frames import Imported
from map_reduce.workers.interface import JobKey
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool import forkserver_client, spawner

pytestmark = pytest.mark.skipif(not processes.HAS_FORK_SERVER, reason="none on this system")


def make_preloadable(monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    for module in (installed_imports, spawner):
        monkeypatch.setattr(module, "PRELOADABLE_MODULES", module.PRELOADABLE_MODULES | {*names})


@pytest.mark.long
def test_fork_server_preloads_packages_only_after_two_jobs(scratch: Path) -> None:
    drawn: list[Any] = []
    was_ahead: list[bool] = []

    def about(index: int, item: Any) -> Any:
        with open(f"/proc/{os.getppid()}/maps") as maps:
            yield "is ahead", "_multiarray_umath" in maps.read()
        yield "drawn", (float(numpy.random.random()), random.random())

    with process_pool(scratch, in_script=True) as pool:

        def is_ahead_twice() -> bool:
            job = f"job {len(drawn)}"
            reported = run(pool, about, [0], job_id=job)
            pool.stop(job)
            drawn.extend(reported["drawn"])
            was_ahead.extend(reported["is ahead"])
            return was_ahead[-2:] == [True, True]

        eventually(is_ahead_twice)
    assert was_ahead[:2] == [False, False]
    for numbers in zip(*drawn, strict=True):
        # Workers get different random seeds, even if they inherit preloaded packages.
        assert len(set(numbers)) == len(drawn)


@pytest.mark.long
def test_preloaded_packages_do_not_count_against_memory_limit(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bulky.py").write_text("import numpy\nTABLE = b'x' * (150 << 20)\n")
    monkeypatch.syspath_prepend(tmp_path)
    make_preloadable(monkeypatch, "bulky")
    monkeypatch.setattr(installed_imports, "is_user_module", lambda module: False)
    monkeypatch.setitem(sys.modules, "bulky", types.ModuleType("bulky"))
    jobs = map(str, itertools.count())

    def load(index: int, item: Any) -> Any:
        with open(f"/proc/{os.getppid()}/maps") as maps:
            yield "is ahead", "_multiarray_umath" in maps.read()

    def fill(index: int, size_mb: int) -> Any:
        assert "bulky" in sys.modules
        yield "size", len(b"x" * (size_mb << 20)) >> 20

    def outcome_of_filling(size_mb: int) -> Any:
        wanted = order(fill, [size_mb], job_id=next(jobs))
        rules = msgspec.structs.replace(wanted.rules, memory_mb_max=128)
        return start(pool, msgspec.structs.replace(wanted, rules=rules)).outcome()

    with process_pool(scratch, in_script=True) as pool:
        for _ in range(2):
            pool._spawner.record_slow_imports(JobKey(next(jobs), b""), Imported(("bulky",), {}))
        eventually(lambda: run(pool, load, [0], job_id=next(jobs))["is ahead"] == [True])
        assert result_of(outcome_of_filling(60)) == {"size": [60]}
        assert "MemoryError" in str(outcome_of_filling(300))


@pytest.mark.long
def test_cluster_jobs_share_preloaded_packages_only_if_imports_match(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "reader.py").write_text("import os, numpy\nMARK = os.environ.get('MARK')\n")
    monkeypatch.syspath_prepend(tmp_path)
    jobs = iter(range(1000))

    def about(index: int, item: Any) -> Any:
        import reader  # type: ignore[import-not-found]

        with open(f"/proc/{os.getppid()}/maps") as maps:
            yield "ahead", ("_multiarray_umath" in maps.read(), reader.MARK)

    def functions(imports: bytes, mark: str) -> Functions:
        settings = process_settings.capture_settings()
        cargo = arrival.CodeBundle({}, {}, settings, (), {}, variables={"MARK": mark})
        pickled = _prepend_bundle(
            pickle.dumps(cargo), by_value((about, the_list, None, numpy.sort)), arrival.arrive
        )
        return Functions(pickled, None, imports, imports)

    with process_pool(scratch) as pool:

        def is_ahead(imports: bytes, mark: str) -> bool:
            job = f"job {next(jobs)}"
            reported = run(pool, about, [0], job_id=job, functions=functions(imports, mark))
            pool.stop(job)
            ((begins_with_it, seen),) = reported["ahead"]
            assert seen == mark
            return bool(begins_with_it)

        assert not is_ahead(b"one", "1")
        eventually(lambda: is_ahead(b"one", "1"))
        assert not is_ahead(b"", "2")
        assert not is_ahead(b"two", "2")
        assert is_ahead(b"one", "1")
        monkeypatch.setattr(spawner, "PRELOADED_SERVERS_MAX", 1)
        eventually(lambda: is_ahead(b"two", "2"))
        assert not is_ahead(b"one", "1")
        monkeypatch.setattr(
            forkserver_client, "read_package_folder_mtimes", lambda: "a package was updated"
        )
        assert not is_ahead(b"two", "2")


@pytest.mark.long
def test_first_job_imports_slow_packages_once_for_all_workers(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lively.py").write_text(
        "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    make_preloadable(monkeypatch, "lively")

    def about(index: int, item: Any) -> Any:
        with open(f"/proc/{os.getppid()}/maps") as maps:
            yield "is ahead", "_multiarray_umath" in maps.read()

    for package, is_ahead in ((b"numpy", True), (b"lively", False), (b"", False)):
        with process_pool(scratch, slots=2, in_script=True) as pool:
            functions = msgspec.structs.replace(functions_of(about), imports=package)
            ends = [
                start(pool, order(about, [0], job_id=str(package), task=task, functions=functions))
                for task in range(2)
            ]
            assert [result_of(end.outcome()) for end in ends] == [{"is ahead": [is_ahead]}] * 2


@pytest.mark.long
def test_package_of_loop_items_is_preloaded() -> None:
    script = (
        "import os, map_reduce\n"
        "def is_ahead(pair):\n"
        "    return '_multiarray_umath' in open(f'/proc/{os.getppid()}/maps').read()\n"
        "with map_reduce.ServerInterface('embedded', slots=2, quiet=True) as server:\n"
        "    import numpy\n"
        "    print(*server.map(is_ahead, enumerate(numpy.eye(2))))\n"
    )
    assert subprocess.check_output([sys.executable, "-c", script]).split() == [b"True", b"True"]


def test_preloading_new_packages_keeps_previously_preloaded_packages(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Recorded:
        status, is_serving, users = None, True, 0

        def __init__(self, launch: Any, begun: Any, packages: list[str], variables: Any) -> None:
            self.modules = dict.fromkeys(packages)

        def has(self, names: list[str]) -> bool:
            return {*names} <= {*self.modules}

        def is_fresh(self) -> bool:
            return True

        def end(self) -> None:
            pass

    monkeypatch.setattr(spawner, "ForkServer", Recorded)
    make_preloadable(monkeypatch, "pytest")
    worker_spawner = spawner.WorkerSpawner(LaunchSettings("", 0, scratch), in_script=True)
    for job, module in enumerate(["numpy", "numpy", "pytest", "pytest", "numpy"]):
        worker_spawner.record_slow_imports(JobKey(f"job {job}", b""), Imported((module,), {}))
        worker_spawner._preloaded_server(b"")
    fork_server: Any = worker_spawner._preloaded_server(b"")
    assert [*fork_server.modules] == ["numpy", "pytest"]


def test_preloading_is_skipped_if_user_module_shadows_installed_module(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process_state.PROCESS, "files", {"mine": "/home/a/mine.py"})
    known = [*sys.modules].index("numpy")
    assert "numpy" in arrival.imported_packages(known)[0]
    monkeypatch.setattr(process_state.PROCESS, "files", {"json": "/home/a/json.py"})
    assert arrival.imported_packages(known)[0] == ()


@pytest.mark.parametrize("in_script", [True, False], ids=["embedded", "ring"])
def test_repeated_jobs_preload_only_listed_modules(scratch: Path, in_script: bool) -> None:
    imported = Imported(("pytest", "numpy", "numpy.linalg", "numpy.random"), {})
    assert {*imported.names} <= sys.modules.keys()
    with process_pool(scratch, warm=0, in_script=in_script) as pool:
        for job in ("first", "second"):
            pool._spawner.record_slow_imports(JobKey(job, b"", b"digest"), imported)
        (server,) = pool._spawner._servers_with_packages()
        assert [*server.modules] == ["numpy", "numpy.random"]


@pytest.mark.long
def test_failed_preload_does_not_break_later_patched_import(
    scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "dated").mkdir()
    (tmp_path / "dated/tools.py").write_text("ANSWER = 42\n")
    (tmp_path / "dated/__init__.py").write_text(
        "import dated.tools\nANSWER = dated.tools.ANSWER\nfrom math import removed\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    make_preloadable(monkeypatch, "dated")

    def patch_and_import(index: int, item: Any) -> Any:
        vars(__import__("math"))["removed"] = None
        yield "answer", __import__("dated").ANSWER

    functions = msgspec.structs.replace(functions_of(patch_and_import), imports=b"dated")
    with process_pool(scratch, in_script=True) as pool:
        pool._spawner.preload(["dated"])
        assert run(pool, patch_and_import, [0], functions=functions) == {"answer": [42]}


def importers_of(pool: Any, *packages: str) -> list[int | None]:
    """Run a job with these packages, and return the pid that preloaded each one, or None."""

    def about(index: int, item: Any) -> Any:
        return [("pids", getattr(sys.modules.get(name), "PID", None)) for name in packages]

    job = " ".join(packages)
    functions = msgspec.structs.replace(functions_of(about), imports=job.encode())
    return run(pool, about, [0], job_id=job, functions=functions)["pids"]


@pytest.fixture
def packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("first", "second", "third"):
        (tmp_path / f"{name}.py").write_text("import os\nPID = os.getpid()\n")
    (tmp_path / "endless.py").write_text("import signal\nsignal.pause()\n")
    make_preloadable(monkeypatch, "first", "second", "third", "endless")
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.long
def test_fork_server_preloads_more_packages_only_while_it_has_no_workers(
    scratch: Path, packages: None
) -> None:
    with process_pool(scratch, warm=0, in_script=True) as pool:
        pool._spawner.preload(["first"])
        server = eventually(lambda: pool._spawner._preloaded_server(b""))
        pool.expect()
        eventually(lambda: pool._idle._spares)
        assert importers_of(pool, "first", "second") == [server.pid] * 2
        # The older spare worker does not have this package, so it must not be used.
        assert importers_of(pool, "second") == [server.pid]
        assert importers_of(pool, "third") not in ([server.pid], [None])


@pytest.fixture
def no_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in filter(looks_secret, [*os.environ]):
        monkeypatch.delenv(name)


@pytest.mark.long
@pytest.mark.usefixtures("packages", "no_secrets")
@pytest.mark.parametrize("has_secret", [False, True])
def test_idle_general_server_preloads_unless_variables_are_hidden_from_it(
    scratch: Path, monkeypatch: pytest.MonkeyPatch, has_secret: bool
) -> None:
    if has_secret:
        monkeypatch.setenv("SOME_TOKEN", "value")
    with process_pool(scratch, in_script=True) as pool:
        pool.expect()
        eventually(lambda: pool._idle._spares)
        general = pool._spawner._fork_server.pid
        [importer] = importers_of(pool, "first")
    assert importer is not None
    assert (importer != general) == has_secret


@pytest.mark.long
@pytest.mark.usefixtures("packages", "no_secrets")
def test_job_without_packages_does_not_wait_for_converted_server(scratch: Path) -> None:
    with process_pool(scratch, in_script=True) as pool:
        pool.expect()
        eventually(lambda: pool._idle._spares)
        pool._spawner.preload(["endless"])
        assert pool._spawner._fork_server is None
        assert run(pool, lambda index, item: [("item", item)], [7]) == {"item": [7]}


@pytest.mark.long
def test_unlisted_package_of_a_job_is_not_preloaded(
    scratch: Path, tmp_path: Path, packages: None
) -> None:
    (tmp_path / "unlisted.py").write_text("import os\nPID = os.getpid()\n")
    with process_pool(scratch, in_script=True) as pool:
        listed, unlisted = importers_of(pool, "first", "unlisted")
    assert listed is not None
    assert unlisted is None


@pytest.mark.long
def test_job_does_not_wait_for_preloading_of_unrelated_packages(
    scratch: Path, packages: None
) -> None:
    with process_pool(scratch, in_script=True) as pool:
        pool._spawner.preload(["first", "second", "endless"])
        assert importers_of(pool, "first") != [None]


@pytest.mark.long
def test_parquet_packages_are_preloaded_for_workers_that_save_parquet(tmp_path: Path) -> None:
    parquet = pytest.importorskip("pyarrow.parquet")
    pytest.importorskip("pandas")

    def make_row(name):
        return {"is ahead": name in Path(f"/proc/{os.getppid()}/maps").read_text()}

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        server.read(["libparquet", "pandas"]).map(make_row).save(tmp_path / "a.parquet")
    assert parquet.read_table(tmp_path / "a.parquet").to_pydict() == {"is ahead": [True, True]}


@pytest.mark.long
@pytest.mark.parametrize("action", ["pipeline", "job"])
def test_pyarrow_is_preloaded_for_first_workers_that_read_a_table(tmp_path: Path, action) -> None:
    pa = pytest.importorskip("pyarrow")
    pytest.importorskip("pyarrow.parquet").write_table(pa.table({"a": [1]}), tmp_path / "a.parquet")
    table = Parquet(tmp_path / "a.parquet")

    def is_ahead(row):
        return "libparquet" in Path(f"/proc/{os.getppid()}/maps").read_text()

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        if action == "pipeline":
            assert server.read(table).map(is_ahead).collect() == [True]
        else:
            job = server.startup(table, lambda _, row: [(is_ahead(row), 1)], reducers.sum)
            assert job.result() == {True: 1}
