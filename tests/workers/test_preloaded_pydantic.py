"""pydantic is preloaded only for jobs that cannot notice it."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest
from installed_scripts import run_with_packages

from map_reduce.shipping.modules import UsedModules
from map_reduce.shipping.pydantic_imports import select_pydantic_modules

pytestmark = [pytest.mark.long, pytest.mark.linux]

MODEL = """
from pydantic import BaseModel
class Order(BaseModel):
    quantity: int
"""

PROLOGUE = """
import os, sys
from map_reduce import Pool, ServerInterface

def is_preloaded():
    with open(f"/proc/{os.getppid()}/maps") as maps:
        return "_pydantic_core" in maps.read()

def find_module(name):
    # Naming sys.modules would make the library send all of the script's modules.
    return getattr(sys, "MODULES".lower()).get(name.lower())

def run(function):
    [result] = server.map(function, [0])
    return result

server = ServerInterface("embedded", slots=1, quiet=True)
"""

PLUGIN = """
import os
PID = os.getpid()
VALIDATED = []
class Handler:
    def on_enter(self, value, **_):
        VALIDATED.append(value)
class Plugin:
    def new_schema_validator(self, *_, **__):
        return Handler(), None, None
plugin = Plugin()
"""

PLUGIN_FILES = {
    "site/spy.py": PLUGIN,
    "site/spy-1.dist-info/METADATA": "Name: spy\nVersion: 1\n",
    "site/spy-1.dist-info/entry_points.txt": "[pydantic]\nspy = spy:plugin\n",
}

UNNOTICED = {
    "plugin is loaded by each worker": {
        **PLUGIN_FILES,
        "script.py": """
import orders
def validate(_):
    orders.Order(quantity=1)
    spy = find_module("SPY")
    return spy.PID == os.getpid(), spy.VALIDATED
assert run(validate) == run(validate) == (True, [{"quantity": 1}])
""",
    },
    "variable of the script or a module disables plugins": {
        **PLUGIN_FILES,
        "quiet.py": "import os\nos.environ['PYDANTIC_DISABLE_PLUGINS'] = '1'\n" + MODEL,
        "script.py": """
import orders
def has_plugin(_):
    return orders and bool(find_module("SPY"))
assert run(has_plugin)
os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"
assert not run(has_plugin)
import quiet
del os.environ["PYDANTIC_DISABLE_PLUGINS"]
assert run(has_plugin)
assert not run(lambda _: quiet and bool(find_module("SPY")))
""",
    },
    "module adds a plugin's folder just for its models": {
        **{name.replace("site/", "extra/"): text for name, text in PLUGIN_FILES.items()},
        "late.py": "import sys\nfrom pydantic import BaseModel\nsys.path.append('extra')\n"
        + MODEL
        + "sys.path.pop()\n",
        "script.py": """
import orders, late
assert run(lambda _: orders and not find_module("SPY"))
assert run(lambda _: late and bool(find_module("SPY")))
""",
    },
    "module patches before the import, after a job that did not": {
        "patch.py": "import copy\ncopy.deepcopy = lambda value, memo=None: value\n",
        "patched.py": "import patch\n" + MODEL,
        "script.py": """
import orders, patched
def get_origin():
    return find_module("PYDANTIC.MAIN").deepcopy.__module__
assert run(lambda _: orders and 1)
assert run(lambda _: patched and get_origin()) == "patch"
""",
    },
    "job without models does not get pydantic": {
        "script.py": """
import orders
assert run(lambda _: orders and 1)
assert not run(lambda _: bool(find_module("PYDANTIC")))
""",
    },
    "other submodules are imported after the user's modules": {
        "orders.py": MODEL + "import sys\nHAD_NETWORKS = 'pydantic.networks' in sys.modules\n"
        "def had_networks(_):\n    return HAD_NETWORKS, 'pydantic.networks' in sys.modules\n",
        "script.py": """
import orders, pydantic.networks
assert run(orders.had_networks) == (False, True)
""",
    },
    "version 1 inside version 2": {
        "orders.py": MODEL.replace("pydantic", "pydantic.v1"),
        "script.py": """
import orders, pydantic.main
assert run(lambda _: orders.Order(quantity="7").dict()) == {"quantity": 7}
""",
    },
    "local module shadows pydantic": {
        "pydantic/__init__.py": "from .main import PID, BaseModel\n",
        "pydantic/main.py": "import os\nPID = os.getpid()\n"
        "class Meta(type): pass\nclass BaseModel(metaclass=Meta): pass\n"
        "with open('importers', 'a') as file: print(PID, file=file)\n",
        "script.py": """
import orders
pid = run(lambda _: orders and os.getpid())
assert open("importers").read().split() == [str(os.getpid()), str(pid)]
""",
    },
    "local module shadows a dependency": {
        "typing_inspection/__init__.py": "import os, sys\n"
        "__path__ += [folder + '/typing_inspection' for folder in sys.path]\n"
        "with open('importers', 'a') as file: print(os.getpid(), file=file)\n",
        "script.py": """
import orders
pid = run(lambda _: orders and os.getpid())
assert open("importers").read().split() == [str(os.getpid()), str(pid)]
""",
    },
}
"""Programs that also pass if nothing is preloaded."""


def run_program(files: dict[str, str], folder: Path) -> None:
    script = PROLOGUE + files["script.py"]
    run_with_packages(folder, {"orders.py": MODEL, **files, "script.py": script})


@pytest.mark.parametrize("case", UNNOTICED)
def test_program_does_not_notice_preloading(case: str, tmp_path: Path) -> None:
    run_program(UNNOTICED[case], tmp_path)


def test_pydantic_is_preloaded_for_models_of_a_module_and_of_the_script(tmp_path: Path) -> None:
    script = f"""
import orders
{MODEL}
assert run(lambda _: orders.Order(quantity="7").quantity and is_preloaded())
assert server.read([0]).map(lambda _: orders and is_preloaded()).collect() == [True]
assert run(lambda _: Order(quantity="7").quantity and is_preloaded())
# A pool's workers can get any other function first.
with Pool(1) as pool:
    assert not pool.apply(lambda: orders and is_preloaded())
with Pool(1, lambda: orders) as pool:
    assert not pool.apply(is_preloaded)
"""
    run_program({"script.py": script}, tmp_path)


def test_cluster_preloads_pydantic_after_repeated_imports(tmp_path: Path) -> None:
    script = """
import orders
from map_reduce.session.local_cluster import LocalCluster
from waiting import eventually
with LocalCluster(1, slots=1) as cluster:
    with ServerInterface(str(cluster.nodes[0].address), quiet=True) as server:
        eventually(lambda: run(lambda _: orders and is_preloaded()))
        assert not run(lambda _: is_preloaded())
"""
    # A cluster preloads only for jobs that are slow to load.
    busy = "import time\nwhile time.process_time() < 0.1: pass\n"
    run_program({"orders.py": MODEL + busy, "script.py": script}, tmp_path)


SELECTED_AFTER = {
    "": True,
    '"""Text."""\nfrom __future__ import annotations\nimport os.path, numpy': True,
    "import logging\nlog = logging.getLogger(__name__)\nRATES: dict = {'a': 1}": True,
    "import enum\nclass Kind(enum.Enum):\n A = enum.auto()\ndef helper(): print()": True,
    "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n import missing": True,
    "import pytest": False,
    "import os\nos.getpid()": False,
    "import os\nos.sep = os.sep": False,
    "import sys\nsys.modules['sys'] = sys": False,
    "import os\nclass Early:\n pid = os.getpid()": False,
    "import os\ndef helper(pid=os.getpid()): pass": False,
    "@id\ndef helper(): pass": False,
    "class Base:\n def __init_subclass__(cls): pass": False,
    "try:\n import os\nexcept ImportError:\n pass": False,
}


@pytest.mark.parametrize("code", SELECTED_AFTER)
def test_pydantic_is_selected_only_if_earlier_code_cannot_patch(
    code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "early_orders.py").write_text(code + MODEL)
    monkeypatch.syspath_prepend(tmp_path)
    used = UsedModules()
    used.own.add("early_orders")
    importlib.import_module("early_orders")
    try:
        assert bool(select_pydantic_modules(used, (), private=True)) is SELECTED_AFTER[code]
    finally:
        del sys.modules["early_orders"]
