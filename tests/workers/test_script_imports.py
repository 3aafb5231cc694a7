"""Workers of an embedded node repeat the script's imports that a job can depend on."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import types
import warnings
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from map_reduce.execution.user_code import script_imports
from map_reduce.pickling import PROCESS
from map_reduce.shipping.installed_imports import list_modules_for_workers

Install = Callable[..., None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Provide a function that installs a package with some empty modules and the given ones."""
    site = tmp_path / "site"
    site.mkdir()
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    monkeypatch.setattr(script_imports, "_pending", [])
    installed = []

    def create(name: str, source: str = "", parts: int = 20, **modules: str) -> None:
        empty = {f"part{number}": "" for number in range(parts)}
        modules["__init__"] = f"from . import {', '.join(empty)}\n{source}"
        (site / name).mkdir()
        for module, text in (empty | modules).items():
            (site / name / f"{module}.py").write_text(text)
        (site / f"{name}-1.dist-info").mkdir()
        (site / f"{name}-1.dist-info/RECORD").write_text(f"{name}/__init__.py,,\n")
        installed.append(name)
        importlib.invalidate_caches()

    yield create
    for name in [*sys.modules]:
        if name.partition(".")[0] in installed:
            del sys.modules[name]


def queue(names: str) -> None:
    script_imports.add_pending(zlib.compress(names.encode()))


def run_script(folder: Path, source: str) -> list[str]:
    project = folder / "project"
    project.mkdir()
    (project / "main.py").write_text(source)
    command = [sys.executable, "main.py"]
    return subprocess.check_output(command, cwd=project, text=True, timeout=120).splitlines()


def test_only_the_jobs_packages_and_their_plugins_are_selected(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("host", parts=30, extra="")
    install("plugin", "import host")
    install("encoding", "import codecs\ncodecs.register({}.get)")
    install("unrelated", "import codecs")
    install("framework", "import host", parts=40)
    main = types.ModuleType("__main__")
    for name in ("host.extra", "plugin", "encoding", "unrelated", "framework"):
        vars(main)[name] = importlib.import_module(name)
    monkeypatch.setitem(sys.modules, "__main__", main)
    selected = list_modules_for_workers({"host"})
    assert "host.extra" in selected
    assert {name.partition(".")[0] for name in selected} == {"host", "plugin", "encoding"}
    assert list_modules_for_workers({"json"}) == []


def test_submodules_are_imported_early_only_if_their_package_is_loaded(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {"preloaded.extra", "named.extra", "other.extra"}
    for name in ("preloaded", "named", "other"):
        install(name, extra="")
    importlib.import_module("preloaded")
    monkeypatch.setattr(PROCESS, "defers_imports", True)
    queue("preloaded.extra named.extra named other.extra other")
    with script_imports.function_loading_scope():
        assert names & sys.modules.keys() == {"preloaded.extra"}
        importlib.import_module("named")
    assert names & sys.modules.keys() == {"preloaded.extra", "named.extra"}
    script_imports.import_deferred()
    assert names <= sys.modules.keys()


def test_failed_import_succeeds_after_a_later_patch(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "import dated.tools\nANSWER = dated.tools.ANSWER\nfrom math import removed"
    install("dated", source, tools="ANSWER = 42")
    queue("dated.tools dated")
    script_imports.import_deferred()
    monkeypatch.setattr("math.removed", None, raising=False)
    assert importlib.import_module("dated").ANSWER == 42


def test_warning_filter_applies_to_a_category_that_is_imported_later(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("noisy", "class Noise(Warning): pass")
    monkeypatch.setattr(PROCESS, "warning_filters", (("error", "", "noisy", "Noise", "", 0),))
    monkeypatch.setattr(PROCESS, "holds_values", False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        queue("noisy")
        script_imports.import_deferred()
        with pytest.raises(sys.modules["noisy"].Noise):
            warnings.warn("loud", sys.modules["noisy"].Noise, stacklevel=1)


@pytest.mark.long
def test_workers_import_plugin_modules_after_the_initializer(
    install: Install, tmp_path: Path
) -> None:
    register = "import host\nhost.SEEN.append(__name__)"
    install("host", "import os\nSEEN = [os.environ.get('MODE')]", parts=30, extra=register)
    install("plugin", register)
    script = """
import os, host.extra, plugin, map_reduce
def seen(_):
    import host
    return host.SEEN
def prepare():
    os.environ["MODE"] = "patched"
with map_reduce.ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.read([0]).map(seen))
    with server.executor(initializer=prepare) as executor:
        print(executor.submit(seen, 0).result())
with map_reduce.Pool(1, prepare) as pool:
    print(pool.apply(seen, [0]))
"""
    expected = [str([mode, "plugin", "host.extra"]) for mode in (None, "patched", "patched")]
    assert run_script(tmp_path, script) == expected


@pytest.mark.long
@pytest.mark.real_time("a call that returns immediately has a timeout")
def test_slow_import_does_not_count_against_the_timeout(install: Install, tmp_path: Path) -> None:
    install("slow", "import os, time\ntime.sleep(float(os.environ.get('IMPORT_S', 0)))")
    script = """
import os, slow, map_reduce
os.environ["IMPORT_S"] = "2.5"
def name(_):
    import slow
    return slow.__name__
with map_reduce.ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.map(name, [0], options=map_reduce.Options(timeout_s=1.5)))
"""
    assert run_script(tmp_path, script) == ["slow"]
