"""Real nodes that have different versions of fake packages installed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce import Options
from map_reduce.errors import ConfigError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]

SCRIPT = """
import json, sys, warnings
from map_reduce import Options, ServerInterface, reducers
from map_reduce.errors import ConfigError
import rates, lent, scarce, unused
from rates import rate
from helper import read_scarce

sys.path.remove(sys.argv[2])  # as if its folder were on another machine

def uses_rates(number, item):
    return [(rate(), 1)]

def uses_lent(number, item):
    return [(lent.rate(), 1)]

def uses_scarce(number, item):
    return [(read_scarce(), 1)]

def uses_rare(number, item):
    import rare
    return [(rare.rate(), 1)]

def tries_absent(number, item):
    try:
        import absent_everywhere
    except ImportError:
        return [("without", 1)]

def run(server, function, policy="warn"):
    options = Options(on_package_mismatch=policy)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        try:
            if function is uses_lent:
                result = dict(server.read(range(60)).map(lambda n: (lent.rate(), 60)).collect())
            else:
                result = server.startup(range(60), function, reducers.sum, options=options).result()
        except ConfigError as error:
            result = str(error)
    return {"result": result, "warnings": [str(warning.message) for warning in caught]}

with ServerInterface(sys.argv[1]) as server:
    print(json.dumps({
        "strict": run(server, uses_rates, "fail"),
        "ignored": run(server, uses_rates, "ignore"),
        "first": run(server, uses_rates),
        "second": run(server, uses_rates),
        "lent": run(server, uses_lent),
        "scarce": run(server, uses_scarce),
        "rare": run(server, uses_rare),
        "absent": run(server, tries_absent, "fail"),
    }))
"""


def install(folder, **versions):
    for name, version in versions.items():
        record = folder / f"{name}-{version}.dist-info"
        record.mkdir(parents=True)
        requires = "Requires-Dist: below\n" if name == "rates" else ""
        (record / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n{requires}")
        (record / "RECORD").write_text(f"{name}.py,,\n")
        (folder / f"{name}.py").write_text(f"def rate():\n    return {version!r}\n")
    return folder


def join_path(*folders):
    return os.pathsep.join(map(str, (*folders, ROOT)))


class Scene:
    """Two nodes, ``full`` and ``poor``, and a script's environment."""

    def __init__(self, folder, cluster):
        self.folder = folder
        self.full, self.poor = (str(node.address) for node in cluster.nodes)
        self.hidden = install(folder / "hidden", scarce="1.0")
        own = install(folder / "own", rates="1.0", below="5", lent="3.0", unused="1.0")
        self.variables = {**os.environ, "PYTHONPATH": join_path(own, self.hidden)}
        (folder / "project").mkdir()

    def python(self, *arguments):
        return subprocess.run(
            [sys.executable, *map(str, arguments)],
            cwd=self.folder / "project",
            env=self.variables,
            capture_output=True,
            text=True,
            timeout=120,
        )


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    folder = tmp_path_factory.mktemp("packages")
    full = install(folder / "full", rates="1.0", below="5", scarce="1.0", rare="7", unused="8")
    poor = install(folder / "poor", rates="2.0", below="6", unused="9")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", join_path(full))
        with ChaosCluster(1) as cluster:
            patch.setenv("PYTHONPATH", join_path(poor))
            cluster.add()
            patch.undo()
            cluster.await_whole()
            yield Scene(folder, cluster)


@pytest.fixture(scope="module")
def runs(scene):
    (scene.folder / "project/script.py").write_text(SCRIPT)
    (scene.folder / "project/helper.py").write_text(
        "import scarce\ndef read_scarce():\n    return scarce.rate()\n"
    )
    done = scene.python("script.py", scene.full, scene.hidden)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_version_mismatch_is_reported_once_with_node_and_fix(scene, runs):
    (warning,) = runs["first"]["warnings"]
    assert f"rates is 1.0 in your script and 2.0 on {scene.poor}" in warning
    assert f"below is 5 in your script and 6 on {scene.poor}" in warning
    assert "install the same versions on every node" in warning
    assert "unused" not in warning
    assert runs["second"]["warnings"] == runs["ignored"]["warnings"] == []
    assert sum(runs["second"]["result"].values()) == 60


def test_strict_policy_makes_version_mismatch_an_error(scene, runs):
    assert f"rates is 1.0 in your script and 2.0 on {scene.poor}" in runs["strict"]["result"]


def test_package_available_only_on_client_sys_path_works_with_warning(scene, runs):
    assert runs["lent"]["result"] == {"3.0": 60}
    (warning,) = runs["lent"]["warnings"]
    assert "borrow" in warning
    assert f"lent is not installed for {', '.join(sorted([scene.full, scene.poor]))}" in warning


@pytest.mark.parametrize(("package", "version"), [("scarce", "1.0"), ("rare", "7")])
def test_package_missing_on_one_node_is_reported_even_if_client_lacks_it(
    scene, runs, package, version
):
    assert runs[package]["result"] == {version: 60}
    (warning,) = runs[package]["warnings"]
    assert f"{package} is missing on {scene.poor}. Tasks avoid" in warning


def test_optional_import_missing_everywhere_triggers_no_warning(runs):
    assert runs["absent"] == {"result": {"without": 60}, "warnings": []}


def test_no_task_starts_on_node_with_missing_package(scene):
    script = """
import sys, time
from map_reduce import Options, ServerInterface, reducers

def has_rare(number, item):
    time.sleep(0.002)
    try:
        import rare
    except ImportError:
        return [(False, 1)]
    return [(True, 1)]

with ServerInterface(sys.argv[1]) as server:
    for _ in range(4):
        print(server.startup(range(100), has_rare, reducers.sum).result())
"""
    done = scene.python("-c", script, scene.poor)
    assert done.stdout.splitlines() == ["{True: 100}"] * 4, done.stderr


def test_on_package_mismatch_flag_makes_mismatch_an_error(scene):
    (scene.folder / "project/in.txt").write_text("a\n")
    (scene.folder / "project/job.py").write_text(
        "import rates\ndef map(number, line):\n    yield rates.rate(), 1\n"
    )
    done = scene.python(
        *("-m", "map_reduce", "run", "in.txt", "--map", "job.py:map", "--reduce", "sum"),
        *("--address", scene.full, "--on-package-mismatch", "fail"),
    )
    assert done.returncode == 2
    assert f"2.0 on {scene.poor}" in " ".join(done.stderr.split())


def test_doctor_shows_package_differences_between_client_and_nodes(scene):
    done = scene.python("-m", "map_reduce", "doctor", "--address", scene.full)
    assert done.returncode == 1
    assert f"unused is 1.0 in this environment and 8 on {scene.full} and 9 on" in done.stdout
    assert f"missing on {scene.poor}: rare, scarce" in done.stdout
    assert "missing on all nodes: lent" in done.stdout
    assert "install the same versions on every node" in done.stdout


def test_embedded_node_skips_package_check(scene):
    script = """
import sys, rates
from map_reduce import ServerInterface
server = ServerInterface(slots=1)
print(server.startup([1], lambda n, item: [(rates.rate(), 1)], lambda key, values: 1).result())
print("map_reduce.client.checks.package_check" in sys.modules)
"""
    done = scene.python("-c", script)
    assert done.stdout.splitlines() == ["{'1.0': 1}", "False"], done.stderr


def test_unknown_mismatch_policy_is_rejected():
    with pytest.raises(ConfigError, match="'warn', 'fail' or 'ignore'"):
        Options(on_package_mismatch="error")
