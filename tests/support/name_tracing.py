"""A pytest plugin that traces the names in pickles and cache keys, in all processes of a run."""

from __future__ import annotations

import marshal
import os
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import name_tracer
import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "map_reduce"

TRACER_VARIABLE = "MAP_REDUCE_TEST_TRACER"
"""Environment variable with the path of the tracer's compiled code."""


def install_hook() -> None:
    """Write a ``.pth`` file that starts the tracer in each process that has ``TRACER_VARIABLE``.

    The file is never removed. Adding or removing it changes the modification time of site-packages,
    so the nodes of a concurrent test run would restart their fork servers.
    """
    path = f"os.environ.get({TRACER_VARIABLE!r}, '')"
    startup = (
        f"with open({path}, 'rb') as file: code = marshal.loads(file.read())\n"
        "sys._name_tracer = True\n"
        "exec(code, {'__name__': 'name_tracer'})"
    )
    # In a virtual environment, Python can process a .pth file twice.
    condition = f"os.path.exists({path}) and not hasattr(sys, '_name_tracer')"
    line = f"import marshal, os, sys; {condition} and exec({startup!r})\n"
    hook = Path(sysconfig.get_path("purelib"), "name_tracer.pth")
    if not hook.exists() or hook.read_text() != line:
        hook.write_text(line)


@contextmanager
def trace_processes(log: Path) -> Iterator[None]:
    """Trace this process from now on, and the Python processes that start inside the block.

    They load the tracer through a ``.pth`` file, because many tests set ``PYTHONPATH``. The file
    has no effect on processes that do not belong to a traced run.
    """
    source = Path(name_tracer.__file__).read_text(encoding="utf-8")
    source += f"\nTracer({os.path.join(PACKAGE, '')!r}).install()\n"
    code = compile(source, name_tracer.__file__, "exec", dont_inherit=True)
    log.touch()
    install_hook()
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        compiled = Path(folder, "tracer")
        compiled.write_bytes(marshal.dumps(code))
        patch.setenv(TRACER_VARIABLE, str(compiled))
        patch.setenv(name_tracer.LOG_VARIABLE, str(log))
        exec(code, {"__name__": "name_tracer"})
        yield


def is_tracing() -> bool:
    return name_tracer.LOG_VARIABLE in os.environ


@contextmanager
def separate_log(log: Path) -> Iterator[None]:
    """Make the processes that start inside the block write to ``log``, if the run is traced.

    Their observations are added to the run's log afterwards.
    """
    log.touch()
    if not is_tracing():
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(name_tracer.LOG_VARIABLE, str(log))
        yield
    with open(os.environ[name_tracer.LOG_VARIABLE], "ab", buffering=0) as run_log:
        run_log.write(log.read_bytes())


class TracingPlugin:
    """Traces the run, and fails it if a name is stored that the table does not list."""

    def __init__(self, config: pytest.Config) -> None:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        self._log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "names.log")
        self._unlisted: list[str] = []
        stack.enter_context(trace_processes(self._log))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        import stored_names

        self._unlisted = stored_names.list_unlisted(stored_names.read_trace(self._log))
        if self._unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        # The summary of .ci/run repeats the lines that start with "FAILED".
        for row in self._unlisted:
            terminalreporter.line(f"FAILED not in tests/project/stored_names.txt: {row}", red=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--trace-names",
        action="store_true",
        help="fail if a pickle or cache key has a name that stored_names.txt does not list",
    )


def pytest_configure(config: pytest.Config) -> None:
    # The workers of xdist are traced like any other child process.
    if config.getoption("trace_names") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(TracingPlugin(config))
