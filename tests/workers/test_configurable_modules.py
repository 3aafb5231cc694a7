"""Preloading a package must not prevent a job from configuring it before importing it."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from map_reduce.shipping.installed_imports import find_requested_modules, request_configurable
from map_reduce.shipping.modules import UsedModules
from map_reduce.system import processes

pytestmark = pytest.mark.skipif(not processes.HAS_FORK_SERVER, reason="none on this system")

FAKE_SDK = """
import multiprocessing, os, string, time
PID = os.getpid()
MODE = os.environ.get("MODE", string.digits)
for number in range(20):
    __import__(f"openai.part{number}")
# A cluster preloads only slow imports.
start_s = time.process_time()
while time.process_time() < start_s + 0.06:
    pass
"""

PROLOGUE = """
import os, string, sys
import openai
from map_reduce import Pool, ServerInterface
from map_reduce.session.local_cluster import LocalCluster
from waiting import eventually

def is_preloaded(_):
    return openai.PID != os.getpid()

def get_mode(_):
    return openai.MODE

def import_mode(_):
    import openai
    return openai.MODE

def configure():
    os.environ["MODE"] = "configured"

def run(function):
    [result] = server.map(function, [0])
    return result
"""

CONFIGURATIONS = """
    assert run(lambda _: openai and sys.modules["__mp_main__"] is sys.modules["__main__"])
    assert run(lambda _: configure() or __import__("open" + "AI".lower()).MODE) == "configured"
    with server.executor(initializer=configure) as executor:
        assert executor.submit(import_mode, 0).result() == "configured"

    os.environ["MODE"] = "script"
    assert run(get_mode) == "script"
    del os.environ["MODE"]
    eventually(lambda: run(is_preloaded))

    import installed_setup, own_setup
    del os.environ["MODE"]
    eventually(lambda: run(is_preloaded))
    assert run(lambda _: own_setup and openai.MODE) == "module"
    assert run(lambda _: installed_setup and import_mode(0)) == "module"
    assert run(is_preloaded)
"""


def run_script(script: str, folder: Path) -> None:
    packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(folder)}))
    (packages / "openai").mkdir(parents=True)
    (packages / "openai/__init__.py").write_text(FAKE_SDK)
    for number in range(20):
        (packages / f"openai/part{number}.py").touch()
    for path in (folder / "own_setup.py", packages / "installed_setup.py"):
        path.write_text("import os\nos.environ['MODE'] = 'module'\n")
    (folder / "script.py").write_text(PROLOGUE + script)
    variables = {
        "PYTHONPATH": os.pathsep.join([str(packages), *sys.path]),
        "PYTHONUSERBASE": str(folder),
    }
    subprocess.check_call([sys.executable, "script.py"], cwd=folder, env=os.environ | variables)


@pytest.mark.long
def test_embedded_job_can_configure_package_that_earlier_job_preloaded(tmp_path: Path) -> None:
    script = f"""
with ServerInterface("embedded", slots=1, quiet=True) as server:
    assert run(is_preloaded)
    assert server.read([0]).map(is_preloaded).collect() == [True]
    assert run(lambda _: openai.PID) == run(lambda _: openai.PID)
{CONFIGURATIONS}
"""
    run_script(script, tmp_path)


@pytest.mark.long
def test_cluster_job_can_configure_package_that_earlier_job_preloaded(tmp_path: Path) -> None:
    script = f"""
with (
    LocalCluster(1, slots=1) as cluster,
    ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
):
    eventually(lambda: run(is_preloaded))
    assert run(lambda _: configure() or import_mode(0)) == "configured"
{CONFIGURATIONS}
"""
    run_script(script, tmp_path)


@pytest.mark.long
def test_pool_preloads_package_unless_initializer_can_configure_it(tmp_path: Path) -> None:
    script = """
with Pool(1) as pool:
    assert pool.apply(is_preloaded, [0])
with Pool(1, configure) as pool:
    assert pool.apply(import_mode, [0]) == "configured"
with Pool(1, get_mode, [0]) as pool:
    assert pool.apply(is_preloaded, [0])
"""
    run_script(script, tmp_path)


@pytest.mark.long
def test_package_ignores_variable_that_is_set_after_pool_creation(tmp_path: Path) -> None:
    script = """
for initializer in (None, get_mode):
    os.environ["MODE"] = "early"
    with Pool(1, initializer, [0]) as pool:
        os.environ["MODE"] = "late"
        assert pool.apply(get_mode, [0]) == "early"
"""
    run_script(script, tmp_path)


@pytest.mark.long
def test_script_patch_of_other_module_is_applied_before_import(tmp_path: Path) -> None:
    script = """
string.digits = "patched"
with ServerInterface("embedded", slots=1, quiet=True) as server:
    assert run(get_mode) == "patched"
"""
    run_script(script, tmp_path)


@pytest.mark.long
def test_worker_imports_package_itself_if_import_starts_thread(tmp_path: Path) -> None:
    script = """
with open(openai.__file__, "a") as file:
    file.write("import _thread; _thread.start_new_thread(time.sleep, (600,))")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    assert not run(is_preloaded)
    assert not run(is_preloaded)
"""
    run_script(script, tmp_path)


@pytest.mark.parametrize(
    ("variable", "file"),
    [
        ("UNRELATED", "matplotlibrc"),
        ("MATPLOTLIBRC", "folder/matplotlibrc"),
        ("MPLCONFIGDIR", "folder/stylelib/paper.mplstyle"),
        ("XDG_CONFIG_HOME", "folder/matplotlib/matplotlibrc"),
        ("HOME", "folder/.config/matplotlib/matplotlibrc"),
    ],
)
def test_plotting_is_not_preloaded_if_its_files_could_change(
    variable: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(*, private: bool) -> set[str]:
        imports = request_configurable(UsedModules(), ["openai", "seaborn"], private)
        return find_requested_modules(imports)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("MATPLOTLIBRC", "MPLCONFIGDIR", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    assert request(private=True) == {"openai", "seaborn"}
    assert request(private=False) == {"openai"}

    monkeypatch.setenv(variable, str(tmp_path / "folder"))
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).touch()
    assert request(private=True) == {"openai"}
