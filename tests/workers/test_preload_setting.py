"""``MAP_REDUCE_PRELOAD`` imports modules once for all workers, or fails with a clear error."""

from __future__ import annotations

from pathlib import Path

import pytest
from installed_scripts import run_with_packages

from map_reduce import Pool, ServerInterface
from map_reduce.errors import ConfigError

pytestmark = [pytest.mark.long, pytest.mark.linux]

PACKAGES = {
    "site/heavy/__init__.py": "",
    "site/heavy/part.py": "import os\nPID = os.getpid()\nSECRET = os.environ.get('SHOP_TOKEN')\n",
    "site/broken.py": "raise ValueError('no licence')",
    "site/exiting.py": "import os\nos._exit(0)",
    "site/crashing.py": "import os\nos.kill(os.getpid(), 9)",
    "site/endless.py": "import threading\nthreading.Event().wait()",
    "site/threaded.py": "import threading\n"
    "threading.Thread(target=threading.Event().wait, daemon=True).start()",
    "own.py": "",
}

PROLOGUE = """
import os, sys
from map_reduce import Options, Pool, ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.session.local_cluster import LocalCluster
from waiting import eventually

def is_preloaded(_):
    import heavy.part
    return heavy.part.PID != os.getpid()

def get_importer(_):
    import heavy.part
    return heavy.part.PID

def run(function, **options):
    [result] = server.map(function, [0], options=Options(**options))
    return result
"""


def run_script(script: str, folder: Path, names: str, **variables: str) -> str:
    files = {**PACKAGES, "script.py": PROLOGUE + script}
    return run_with_packages(folder, files, MAP_REDUCE_PRELOAD=names, **variables)


def test_script_imports_named_module_once_for_all_actions(tmp_path: Path) -> None:
    script = """
with ServerInterface("embedded", slots=2, quiet=True) as server:
    assert run(is_preloaded)
    assert server.read([0]).map(get_importer).collect() == [run(get_importer)]
    assert not run(is_preloaded, workers_per_node=1)
    os.environ["CHANGED"] = "1"
    assert run(is_preloaded)
    import numpy
    assert run(lambda item: numpy and is_preloaded(item))
with Pool(1) as pool:
    assert pool.apply(is_preloaded, [0])
"""
    run_script(script, tmp_path, "json, heavy.part")


def test_node_imports_named_module_once_without_its_secrets(tmp_path: Path) -> None:
    script = """
with LocalCluster(1, slots=1) as cluster:
    with ServerInterface(str(cluster.nodes[0].address), quiet=True) as server:
        assert run(is_preloaded)
        assert run(get_importer) == run(get_importer)
        assert run(lambda _: sys.modules["heavy.part"].SECRET) is None
        import numpy
        has_numpy = lambda _: numpy and "numpy" in open(f"/proc/{os.getppid()}/maps").read()
        eventually(lambda: run(has_numpy))
        assert run(lambda item: numpy and is_preloaded(item))
"""
    run_script(script, tmp_path, "heavy.part", SHOP_TOKEN="0123-4567-89ab")


def test_django_is_set_up_after_preloading(tmp_path: Path) -> None:
    script = """
import django, django.conf
django.conf.settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"], TIME_ZONE="UTC")
django.setup()
from django.contrib.contenttypes.models import ContentType
with ServerInterface("embedded", slots=1, quiet=True) as server:
    assert run(lambda _: ContentType(model="a").model + django.conf.settings.TIME_ZONE) == "aUTC"
"""
    run_script(script, tmp_path, "django.db.models")


def test_naming_pydantic_preloads_the_modules_of_models(tmp_path: Path) -> None:
    script = """
with ServerInterface("embedded", slots=1, quiet=True) as server:
    assert run(lambda _: "pydantic.fields" in sys.modules)
"""
    run_script(script, tmp_path, "pydantic")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("heavy.prat", "No module named 'heavy.prat'"),
        ("own", "one of your own modules"),
        ("broken", "ValueError: no licence"),
        ("exiting", "the importing process"),
        ("crashing", "the importing process"),
        ("threaded", "starts threads"),
        ("endless", "did not finish within 0.5 s"),
    ],
)
def test_module_that_cannot_be_preloaded_is_an_error(
    name: str, reason: str, tmp_path: Path
) -> None:
    script = f"""
if {name == "endless"}:
    from map_reduce.workers.pool import spawner
    spawner.NAMED_IMPORTS_S_MAX = 0.5
try:
    ServerInterface("embedded", slots=1, quiet=True)
except ConfigError as error:
    print(error)
"""
    output = run_script(script, tmp_path, name)
    assert output.startswith("MAP_REDUCE_PRELOAD")
    assert name in output
    assert reason in output


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("urlib3", "no module 'urlib3' is installed"),
        ("json.decodre", "No module named 'json.decodre'"),
        ("a;b", "not a module name"),
    ],
)
def test_misspelled_name_is_rejected_and_leaves_no_process(
    name: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAP_REDUCE_PRELOAD", f"json,{name}")
    with pytest.raises(ConfigError, match=reason):
        ServerInterface("embedded")
    with pytest.raises(ConfigError, match=reason), Pool(1) as pool:
        pool.apply(abs, [1])
