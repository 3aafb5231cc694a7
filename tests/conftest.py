"""Automatic fixtures that isolate every test, and check it for leaked resources.

Each test runs with a temporary folder and a cluster file that belong to this run of the suite, and
without the settings from the calling shell. A test must not leak any of the following:

- processes: children, their descendants, and detached processes (identified by their environment);
- non-daemon threads, and threads of the library or of Pyro4;
- sockets of this process;
- the library's temporary files and folders;
- the cluster file.

Cleanup can take a moment, so the check is repeated until it passes or LEFTOVER_WAIT_S expires.

The check normally runs after each test. However, a longer-lived fixture, such as a module-scoped
ring, can start and stop resources while a test runs. For tests that use such a fixture, the check
runs after the fixture's teardown: at the end of the module or of the session. Tests with
session-scoped fixtures run last, so that these fixtures do not interfere with other tests.
"""

from __future__ import annotations

import contextlib
import gc
import os
import re
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path

import costs
import hidden_modules
import medium_tests
import psutil
import pytest
import real_time
import sampled_cases
import systems
from hypothesis import HealthCheck, settings
from waiting import eventually

LEFTOVER_WAIT_S = 20.0
TEMP_PREFIX = "map-reduce-"
LIBRARY_THREADS = ("map_reduce", "map-reduce", "Pyro-Worker")
LONG_FILE = re.compile(r"^pytestmark = (\[\s*)?pytest\.mark\.long\b", re.MULTILINE)

MARK = "MAP_REDUCE_TEST_RUN"
"""Environment variable that identifies this test run's processes, even after reparenting."""

settings.register_profile(
    "quick",
    max_examples=20,
    deadline=None,
    # Use fixed examples, so that a run's outcome depends only on the code.
    derandomize=True,
    # On failure, print a line that reproduces the example.
    print_blob=True,
    # A busy machine should not fail a test.
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("same", settings.get_profile("quick"), max_examples=50)
settings.register_profile(
    "thorough", settings.get_profile("quick"), derandomize=False, max_examples=1000
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    # Shells ignore SIGINT in background jobs. Restore the handler, because some tests send Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@dataclass(frozen=True)
class Resources:
    """A snapshot of the resources that a test could leak."""

    processes: frozenset[int]
    threads: frozenset[threading.Thread]
    sockets: frozenset[str]
    files: frozenset[str]

    @classmethod
    def snapshot(cls) -> Resources:
        return cls(_processes(), _threads(), _sockets(), _files())

    def since(self, before: Resources) -> Resources:
        return Resources(
            self.processes - before.processes,
            self.threads - before.threads,
            self.sockets - before.sockets,
            self.files - before.files,
        )

    def __bool__(self) -> bool:
        return bool(self.processes or self.threads or self.sockets or self.files)

    def describe(self) -> str:
        lines = [f"process {pid}: {_command(pid)}" for pid in sorted(self.processes)]
        lines += [f"thread {thread.name}" for thread in self.threads]
        lines += [f"socket {name}" for name in sorted(self.sockets)]
        lines += [f"file {path}" for path in sorted(self.files)]
        return "\n  ".join(lines)


def _processes() -> frozenset[int]:
    """Return the pids of all descendants, and of other processes that this test run started."""
    found = _marked_processes()
    if _has_children():
        found |= {child.pid for child in psutil.Process().children(recursive=True)}
    return frozenset(pid for pid in found if not _is_python_helper(pid))


def _has_children() -> bool:
    """Check cheaply for child processes. Scanning the process table takes milliseconds."""
    if not hasattr(os, "waitid"):
        return True
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _marked_processes() -> set[int]:
    mark = f"{MARK}={os.environ[MARK]}\0".encode()
    found = set()
    # Only Linux exposes other processes' environments through /proc.
    for entry in os.listdir("/proc") if os.path.isdir("/proc/self") else ():
        if entry.isdigit() and int(entry) != os.getpid() and int(entry) not in _unmarked:
            try:
                # This runs twice per test and process, and pathlib would double its time.
                with open(f"/proc/{entry}/environ", "rb", buffering=0) as file:
                    environment = file.read() + b"\0"
            # The process has exited, or belongs to another user.
            except OSError:
                continue
            if mark in environment:
                found.add(int(entry))
    return found


_unmarked: frozenset[int] = frozenset(psutil.pids()) - {os.getpid()}
"""Processes that predate this test run, and are skipped by the leak check."""


def _is_python_helper(pid: int) -> bool:
    """Return whether ``pid`` is a long-lived multiprocessing or joblib resource tracker."""
    return ".resource_tracker import main" in _command(pid)


def _command(pid: int) -> str:
    try:
        process = psutil.Process(pid)
        return f"{' '.join(process.cmdline()) or process.name()} ({process.status()})"
    except psutil.Error:
        return "(ended)"


def _threads() -> frozenset[threading.Thread]:
    return frozenset(
        thread
        for thread in threading.enumerate()
        if not thread.daemon or thread.name.startswith(LIBRARY_THREADS)
        # The cache's sync thread is a timer that exits after a second.
        if thread.name != "map-reduce-cache-sync"
        # On Windows, pytest-timeout runs a timer thread for the current test.
        if not thread.name.startswith("pytest_timeout")
    )


_exempt_sockets: set[str] = set()
"""Sockets that a library intentionally keeps open until the process exits."""


def _sockets() -> frozenset[str]:
    descriptors = "/proc/self/fd"
    if not os.path.isdir(descriptors):
        return frozenset(
            f"{end.fd}: {end.laddr} -> {end.raddr}"
            for end in psutil.Process().net_connections("all")
        )
    found = set()
    for entry in os.listdir(descriptors):
        # The descriptor that listdir itself used is already closed.
        with contextlib.suppress(OSError):
            target = os.readlink(f"{descriptors}/{entry}")
            if target.startswith("socket:"):
                found.add(f"{target} (descriptor {entry})")
    return frozenset(found - _exempt_sockets)


def _files() -> frozenset[str]:
    folder = tempfile.gettempdir()
    found = {f"{folder}/{name}" for name in os.listdir(folder) if name.startswith(TEMP_PREFIX)}
    if os.path.exists(cluster_file := os.environ["MAP_REDUCE_CLUSTER_FILE"]):
        found.add(cluster_file)
    return frozenset(found)


def _find_leaks(before: Resources) -> Resources:
    """Wait for cleanup, and return the resources created since ``before`` that still exist."""
    # Ignore the timeout, because the caller reports the leaked resources.
    with contextlib.suppress(AssertionError):
        eventually(lambda: not Resources.snapshot().since(before), LEFTOVER_WAIT_S)
        return Resources(frozenset(), frozenset(), frozenset(), frozenset())
    return Resources.snapshot().since(before)


def _clean_up(left: Resources) -> None:
    """Kill leaked processes and delete leaked files, so that they do not affect later tests."""
    for pid in left.processes:
        # The process might already have exited, on its own or with its parent.
        with contextlib.suppress(psutil.Error):
            psutil.Process(pid).kill()
    for path in left.files:
        if os.path.isdir(path):
            shutil.rmtree(path)
        else:
            os.unlink(path)


@contextlib.contextmanager
def assert_no_leaks(what: str) -> Iterator[None]:
    """Fail the test if the block leaks a resource."""
    before = Resources.snapshot()
    yield
    if left := _find_leaks(before):
        description = left.describe()
        _clean_up(left)
        pytest.fail(f"{what} left behind:\n  {description}", pytrace=False)


def _forget_settings(patch: pytest.MonkeyPatch) -> None:
    for name in [*os.environ]:
        if name.startswith("MR_") or name == "MAP_REDUCE_ADDRESS":
            patch.delenv(name)


@pytest.fixture(scope="session", autouse=True)
def isolated_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Give this test run its own temporary folder, cluster file, token, state and cache."""
    folder = tmp_path_factory.mktemp("temp")
    with pytest.MonkeyPatch.context() as patch:
        _forget_settings(patch)
        patch.setenv("TMPDIR", str(folder))
        patch.setattr(tempfile, "tempdir", str(folder))
        patch.setenv("MAP_REDUCE_CLUSTER_FILE", str(folder / "cluster.json"))
        patch.setenv("MAP_REDUCE_TOKEN_FILE", str(folder / "token"))
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setenv("LOCALAPPDATA", str(folder / "local"))
        # Never query a cloud's metadata service for credentials.
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("NO_GCE_CHECK", "true")
        patch.setenv("NETRC", os.devnull)
        direct = os.environ.get("no_proxy", os.environ.get("NO_PROXY", ""))
        patch.setenv("no_proxy", direct if direct == "*" else f"127.0.0.1,localhost,{direct}")
        # A node starts a new fork server whenever the environment has changed, so stop pytest from
        # updating this variable in every phase of every test.
        patch.setenv("PYTEST_CURRENT_TEST", "a test")
        patch.setattr("_pytest.runner._update_current_test_var", lambda *_: None)
        patch.setenv(MARK, f"{os.getpid()}-{time.time_ns()}")
        with assert_no_leaks("the suite, with the fixtures that tests share,"):
            yield folder


OWN_FIXTURES = ("isolated_environment", "check_module_leaks", "loaded_test_module")


def _widest_fixture_scope(item: pytest.Item) -> str:
    """Return the widest scope of the test's shared fixtures: "session", "module" or "" for none."""
    # pytest has no public API for inspecting a test's fixtures before it runs.
    info = getattr(item, "_fixtureinfo", None)
    scopes = {
        definitions[-1].scope
        for name, definitions in (info.name2fixturedefs if info else {}).items()
        # The fixtures of pytest and its plugins have no baseid.
        if name not in OWN_FIXTURES and definitions[-1].baseid
    }
    if scopes & {"session", "package"}:
        return "session"
    return "module" if scopes & {"module", "class"} else ""


_FILES_WITH_SESSION_FIXTURES = pytest.StashKey[set[Path]]()
"""The test files that use a session-scoped fixture."""


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(costs, "costs")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(hidden_modules, "hidden_modules")
    config.pluginmanager.register(medium_tests, "medium_tests")
    config.pluginmanager.register(real_time, real_time.NAME)
    config.pluginmanager.register(sampled_cases, "sampled_cases")
    config.pluginmanager.register(systems, "systems")
    if config.pluginmanager.hasplugin("xdist"):
        config.pluginmanager.import_plugin("by_file")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing files that contain only long tests, if long tests are deselected."""
    if config.option.markexpr.startswith("not long and") and collection_path.match("test_*.py"):
        return True if LONG_FILE.search(collection_path.read_text(encoding="utf-8")) else None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the objects that are created during test collection from the garbage collector.

    They live as long as the process, and each full collection would take 0.2 s to scan them.
    """
    # gc.disable() would not last, because a test module calls serpent, which enables the collector.
    thresholds = gc.get_threshold()
    gc.set_threshold(0)
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(*thresholds)


@pytest.fixture
def unfrozen_heap() -> Iterator[None]:
    """Undo the ``gc.freeze`` of ``pytest_collection``, for a test of the collector's state."""
    gc.unfreeze()
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: _widest_fixture_scope(item) == "session")
    config.stash[_FILES_WITH_SESSION_FIXTURES] = {
        item.path for item in items if _widest_fixture_scope(item) == "session"
    }


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Identify long bytes parameters by their length, so that all xdist workers agree on test ids.

    Compressed data contains a timestamp, which can differ between workers.
    """
    return f"{argname}-{len(val)}-bytes" if isinstance(val, bytes) and len(val) > 20 else None


@pytest.fixture(scope="module", autouse=True)
def check_module_leaks(
    request: pytest.FixtureRequest, isolated_environment: Path
) -> Iterator[None]:
    """Check for leaked resources after the module's fixtures are torn down."""
    if request.path in request.config.stash[_FILES_WITH_SESSION_FIXTURES]:
        yield
    else:
        with assert_no_leaks(request.path.name):
            yield


@pytest.fixture(scope="module")
def allow_one_open_socket(check_module_leaks: None) -> Iterator[None]:
    """Exempt one socket from the leak check: hdfs-native keeps its last DataNode connection."""
    before = _sockets()
    yield
    left = _sockets() - before
    assert len(left) < 2
    _exempt_sockets.update(left)


_sharing_modules: set[Path] = set()
"""Modules whose shared fixtures are active.

A shared node can start a process at any time, even during a test that does not use the node.
"""


@contextlib.contextmanager
def _moved_aside(path: Path) -> Iterator[None]:
    """Hide a file that a shared fixture may have written, and discard the test's own version.

    A separate path for tests would change the environment, and so restart shared fork servers.
    """
    hidden = path.with_suffix(".hidden")
    if path.exists():
        path.replace(hidden)
    try:
        yield
    finally:
        path.unlink(missing_ok=True)
        if hidden.exists():
            hidden.replace(path)


@pytest.fixture(autouse=True)
def remove_collection_timer() -> None:
    """Remove the callback that Hypothesis leaves in the garbage collector, for its deadlines.

    Python ignores exceptions in such a callback, so it can swallow a test's KeyboardInterrupt.
    """
    for callback in [*gc.callbacks]:
        if getattr(callback, "__module__", "").startswith("hypothesis."):
            gc.callbacks.remove(callback)


@pytest.fixture(autouse=True)
def check_test_leaks(request: pytest.FixtureRequest, isolated_environment: Path) -> Iterator[None]:
    """Hide any existing cluster file and settings from the test, and check for leaks afterwards."""
    cluster_file = isolated_environment / "cluster.json"
    with pytest.MonkeyPatch.context() as patch, _moved_aside(cluster_file):
        _forget_settings(patch)
        patch.setenv("MAP_REDUCE_CLUSTER_FILE", str(cluster_file))
        if _widest_fixture_scope(request.node) == "module":
            _sharing_modules.add(request.path)
        if _widest_fixture_scope(request.node) or request.path in _sharing_modules:
            yield
        else:
            with assert_no_leaks(request.node.name):
                yield
