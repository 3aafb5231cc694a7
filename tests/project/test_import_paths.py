"""The import paths of earlier releases still work after modules have moved.

If a test here fails after a move, see "Moving a module" in ``CONTRIBUTING.md``.
"""

import importlib
import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from releases import ROOT

from map_reduce._legacy import MOVED_MODULES, original_name_of

DOCUMENTED_PATHS = {
    "map_reduce": "Files Job Options Pipeline JobHandle ServerInterface maps reducers",
    "map_reduce._version": "VERSION",
    "map_reduce.cli": "main",
    "map_reduce.client.cluster.findings": "Finding",
    "map_reduce.client.cluster.health": "ClusterHealth",
    "map_reduce.client.cluster.jobs": "JobInfo",
    "map_reduce.client.explain": "JobReport",
    "map_reduce.client.history": "JobRecord LogLine",
    "map_reduce.client.inputs": "Dataset",
    "map_reduce.client.items.executor": "ClusterExecutor",
    "map_reduce.client.items.pool": "ServerPool",
    "map_reduce.client.pipeline.estimate": "Estimate StepEstimate",
    "map_reduce.client.progress": "JobProgress StageInfo",
    "map_reduce.client.results.bad_records": "BadRecords",
    "map_reduce.client.server_interface": "ServerInterface",
    "map_reduce.counters": "counting",
    "map_reduce.engines": "Returned",
    "map_reduce.errors": "CallLimitError MapError MapReduceError MapReduceWarning",
    "map_reduce.job": "Job Options",
    "map_reduce.maps": "fields",
    "map_reduce.mrjob": "MRJob MRStep",
    "map_reduce.reducers": "sum",
    "map_reduce.server.configs": "ClusterConfig NodeConfig",
    "map_reduce.testing": "ChaosCluster run_under_chaos sequential simulate",
    "map_reduce.transport": "Transport",
    "map_reduce.util.arguments": "StoreOnce",
    "map_reduce.util.native": "compiled",
}
"""The modules that a release's manual, examples or deployment files name, with some of their names.

``test_compatibility.py`` has the complete public API. The development tools of 0.1.0,
``map_reduce.kernel`` and ``map_reduce.simulation``, are no longer part of the package.
"""

CURRENT_PATHS = {
    "map_reduce.client.items.executor": "map_reduce.client.executors.executor",
    "map_reduce.client.items.pool": "map_reduce.client.executors.pool",
    "map_reduce.transport": "map_reduce.dht.transport",
}
"""The current name of each documented module that has moved."""

CHECK_IMPORT = """
import importlib, json, sys

folder, statement, path, current_path, names = json.loads(sys.argv[1])
sys.path.insert(0, folder)
imported = {}
exec(statement, imported)
exec(f"from {path} import *", star := {})

current = importlib.import_module(current_path)
assert current.__file__.startswith(folder), current.__file__
for name in names:
    assert imported[name] is getattr(current, name), name
    assert getattr(sys.modules[path], name) is imported[name], name

exec(f"from {current_path} import *", current_star := {})
assert star.keys() == current_star.keys(), star.keys() ^ current_star.keys()
assert [name for name in star if star[name] is not current_star[name]] == []
"""


def check_first_import(path: str, folder: Path, statement: str = "") -> None:
    """Import ``path`` from ``folder`` in a fresh process, and compare it with today's module."""
    names = DOCUMENTED_PATHS[path].split()
    statement = statement or f"from {path} import {', '.join(names)}"
    arguments = [str(folder), statement, path, CURRENT_PATHS.get(path, path), names]
    command = [sys.executable, "-c", CHECK_IMPORT, json.dumps(arguments)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.long
@pytest.mark.parametrize("path", DOCUMENTED_PATHS)
def test_documented_path_works_as_first_import(path):
    check_first_import(path, ROOT)


@pytest.mark.long
@pytest.mark.parametrize("path", CURRENT_PATHS)
def test_star_import_of_moved_module_works_as_first_import(path):
    check_first_import(path, ROOT, f"from {path} import *")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """A folder with the contents of a wheel that was built without the C extension."""
    source = tmp_path_factory.mktemp("source")
    build_products = shutil.ignore_patterns("__pycache__", "*.so", "*.pyd")
    for name in ("map_reduce", "native"):
        shutil.copytree(ROOT / name, source / name, ignore=build_products)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)

    code = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    environment = {**os.environ, "CC": "false"}
    subprocess.run([sys.executable, "-c", code], cwd=source, env=environment, check=True)

    contents = tmp_path_factory.mktemp("wheel")
    (archive,) = source.glob("dist/*.whl")
    with zipfile.ZipFile(archive) as opened:
        opened.extractall(contents)
    return contents


@pytest.mark.slow
@pytest.mark.parametrize("path", DOCUMENTED_PATHS)
def test_documented_path_works_from_wheel(path, wheel):
    check_first_import(path, wheel)


@pytest.mark.slow
def test_wheel_contains_type_stubs_of_moved_modules(wheel):
    stubs = {path.relative_to(ROOT) for path in (ROOT / "map_reduce").rglob("*.pyi")}
    assert Path("map_reduce/client/items/pool.pyi") in stubs
    assert {path.relative_to(wheel) for path in wheel.rglob("*.pyi")} == stubs


@pytest.mark.long
def test_every_moved_module_is_served_under_its_former_name():
    for former_name, current_name in MOVED_MODULES.items():
        former = importlib.import_module(f"map_reduce.{former_name}")
        current = importlib.import_module(f"map_reduce.{current_name}")
        assert current.__file__, f"{current_name} has moved again: update the entry"

        for name, value in vars(current).items():
            if getattr(value, "__module__", None) == current.__name__ and name[:2] != "__":
                assert getattr(former, name) is value, f"{former_name}.{name}"


def test_every_moved_module_keeps_its_original_name_in_cache_keys():
    # If a module has moved twice, the last entry has its original name.
    original_names = {current: former for former, current in MOVED_MODULES.items()}
    for current, original in original_names.items():
        assert original_name_of(f"map_reduce.{current}") == f"map_reduce.{original}"


def test_submodules_of_moved_package_are_importable_by_former_names():
    former = importlib.import_module("map_reduce.ring.member")
    current = importlib.import_module("map_reduce.dht.ring.member")
    assert former is current
    assert original_name_of(current.__name__) == "map_reduce.ring.member"


def test_patching_a_former_path_patches_the_moved_module(monkeypatch):
    monkeypatch.setattr("map_reduce.client.items.executor.ClusterExecutor", None)
    assert importlib.import_module("map_reduce.client.executors.executor").ClusterExecutor is None


def test_former_path_is_an_attribute_without_being_imported():
    code = "import map_reduce.client; map_reduce.client.items.pool.ServerPool"
    subprocess.run([sys.executable, "-c", code], check=True)
