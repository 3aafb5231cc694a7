"""Each preloadable module is fork-safe, and no other package is imported before the fork."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from map_reduce.shipping.installed_imports import CONFIGURABLE_MODULES, PRELOADABLE_MODULES
from map_reduce.system import processes

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not processes.HAS_FORK_SERVER, reason="none on this system"),
]

DRAWS = {
    "numpy": "(numpy.random.rand(300, 300) @ numpy.ones(300)).sum()",
    "pandas": "pandas.Series(range(10**5)).sample(100).pow(2).sum()",
    "pyarrow": "pyarrow.table({'a': pyarrow.compute.random(10**5)}).group_by('a').aggregate([])"
    "['a'][0].as_py()",
    "scipy": "scipy.linalg.det(scipy.stats.norm.rvs(size=(100, 100)))",
    "sklearn": "sklearn.cluster.KMeans(2).fit(sklearn.datasets.make_blobs(2000)[0]).inertia_",
    "torch": "(torch.rand(300, 300) @ torch.ones(300, 300)).double().sum()",
}
"""For each package, an expression that draws random numbers and uses its thread pool, if any."""

UNUSED_GENERATORS = {"sklearn": 2}
"""The number of random generators whose state can be equal across workers, by package.

In sklearn, these are default arguments of ``TreeGrower`` and ``Splitter``, which estimators
override.
"""

DEPENDENCIES = {
    *("bottleneck", "charset_normalizer", "cloudpickle", "dateutil", "joblib", "lz4", "narwhals"),
    *("numexpr", "psutil", "pytz", "six", "threadpoolctl", "tzdata"),
    *("dill", "opt_einsum", "torchgen", "tqdm", "typing_extensions"),
}
"""The packages that preloadable modules import if they are installed."""

SCRIPT = """
import gc, json, os, random, sys, tempfile
from pathlib import Path
from map_reduce import ServerInterface
from waiting import eventually

before = set(sys.modules)
import {modules}
added = [name for name in sys.modules.keys() - before if "." not in name]
installed = [name for name in added if "-packages" in str(vars(sys.modules[name]).get("__file__"))]

def inspect_worker(_):
    Path(str(os.getpid())).touch()
    eventually(lambda: len(os.listdir()) == 2)
    from numpy.random import BitGenerator
    gc.unfreeze()
    # These replace their generator on first use after a fork.
    [next(one) for one in gc.get_objects() if type(one) is tempfile._RandomNameSequence]
    objects = gc.get_objects()
    states = [hash(one.getstate()) for one in objects if type(one) is random.Random]
    states += [one.random_raw() for one in objects if issubclass(type(one), BitGenerator)]
    is_preloaded = "/{package}/" in Path(f"/proc/{{os.getppid()}}/maps").read_text()
    return is_preloaded, float({draw}), states

with ServerInterface("embedded", slots=2, quiet=True) as server:
    print(json.dumps([installed, *server.map(inspect_worker, range(2))]))
"""

USES = {
    "anthropic": "anthropic.Anthropic(api_key='key', base_url=URL).models.list().data == []",
    "boto3": "boto3.client('dynamodb', 'region', endpoint_url=URL, aws_access_key_id='a', "
    "aws_secret_access_key='b').list_tables()['TableNames'] == []",
    "google.genai": "[*(client := google.genai.Client(api_key='key', vertexai=False, "
    "http_options={'base_url': URL})).models.list()] == []",
    "matplotlib": "is_drawn(matplotlib.pyplot.title('title').figure)",
    "openai": "openai.OpenAI(api_key='key', base_url=URL).models.list().data == []",
    "seaborn": "is_drawn(seaborn.barplot(x=[1, 1, 2], y=[1, 2, 3]).figure)",
}
"""For each configurable package, an expression that sends a request or draws a figure."""

CONFIGURABLE_SCRIPT = """
import gc, http.server, io, json, os, random, sys, tempfile, threading
from map_reduce import ServerInterface

os.environ.update(AWS_EC2_METADATA_DISABLED="true", NO_GCE_CHECK="true", no_proxy="*")
os.environ["MPLBACKEND"] = "agg"
descriptors = os.listdir("/proc/self/fd")
import {modules}
assert os.listdir("/proc/self/fd") == descriptors

class Service(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(dict(data=[], models=[], TableNames=[])).encode())
    do_POST = do_GET

service = http.server.HTTPServer(("127.0.0.1", 0), Service)
threading.Thread(target=service.serve_forever, daemon=True).start()
URL = "http://127.0.0.1:%d" % service.server_port

def is_drawn(figure):
    figure.savefig(file := io.BytesIO())
    return b"PNG" in file.getvalue()

def inspect_worker(_):
    # The fork server freezes its objects, which hides them from the garbage collector.
    own = set(map(id, gc.get_objects()))
    assert own.isdisjoint(map(id, [{modules}]))
    assert {use}
    # aiohttp's generator only masks WebSocket frames, so sharing it cannot affect results.
    if websocket := sys.modules.get("aiohttp.http_websocket"):
        websocket.WebSocketWriter.__init__.__kwdefaults__["random"].seed()
    gc.unfreeze()
    [next(one) for one in gc.get_objects() if type(one) is tempfile._RandomNameSequence]
    objects = gc.get_objects()
    states = [hash(one.getstate()) for one in objects if type(one) is random.Random]
    kinds = {{kind for kind in set(map(type, objects)) if "random_raw" in dir(kind)}}
    return states + [one.random_raw() for one in objects if type(one) in kinds]

with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(json.dumps([next(server.map(inspect_worker, [0])) for _ in range(2)]))
"""


def run_script(script: str, folder: Path) -> str:
    # Two threads for each worker make the numeric libraries start their thread pools.
    variables = {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "2"}
    variables["PYTHONUSERBASE"] = str(folder)
    return subprocess.check_output(
        [sys.executable, "-c", script], cwd=folder, env=os.environ | variables, text=True
    )


def test_each_preloadable_package_has_a_test_case() -> None:
    assert {name.partition(".")[0] for name in PRELOADABLE_MODULES} == DRAWS.keys()
    assert all(name.startswith(tuple(USES)) for name in CONFIGURABLE_MODULES)


@pytest.mark.slow
@pytest.mark.parametrize("package", USES)
def test_configurable_package_works_after_fork_and_shares_no_file_or_generator(
    package: str, tmp_path: Path
) -> None:
    pytest.importorskip(package)
    modules = sorted(name for name in CONFIGURABLE_MODULES if name.startswith(package))
    script = CONFIGURABLE_SCRIPT.format(modules=", ".join(modules), use=USES[package])
    first, second = json.loads(run_script(script, tmp_path))
    assert first
    assert {*first}.isdisjoint(second)


@pytest.mark.parametrize(
    "package",
    [pytest.param(name, marks=[pytest.mark.slow] if name == "sklearn" else []) for name in DRAWS],
)
def test_preloaded_package_gives_workers_independent_random_numbers(
    package: str, tmp_path: Path
) -> None:
    pytest.importorskip(package)
    modules = sorted(name for name in PRELOADABLE_MODULES if name.split(".")[0] == package)
    script = SCRIPT.format(modules=", ".join(modules), package=package, draw=DRAWS[package])
    installed, *workers = json.loads(run_script(script, tmp_path))
    is_preloaded, draws, states = zip(*workers, strict=True)
    assert is_preloaded == (True, True)
    assert draws[0] != draws[1]
    assert len({*states[0]} & {*states[1]}) <= UNUSED_GENERATORS.get(package, 0)
    public = {name for name in installed if not name.startswith("_")}
    assert public <= PRELOADABLE_MODULES | DEPENDENCIES


def test_unlisted_package_of_the_script_is_imported_by_each_worker(tmp_path: Path) -> None:
    packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(tmp_path)}))
    (packages / "shop").mkdir(parents=True)
    parts = [f"part{number}" for number in range(60)]
    for part in parts:
        (packages / "shop" / f"{part}.py").touch()
    (packages / "shop/__init__.py").write_text(
        f"import os\nfrom . import {', '.join(parts)}\nPID = os.getpid()\n"
    )
    script = f"""
import os, sys
sys.path.append({str(packages)!r})
import numpy, shop
from map_reduce import Pool, ServerInterface

def is_own_import(_):
    return numpy.equal(shop.PID, os.getpid())

with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.map(is_own_import, [0]), *server.read([0]).map(is_own_import).collect())
with Pool(1) as pool:
    print(*pool.map(is_own_import, [0]))
"""
    assert run_script(script, tmp_path).split() == ["True"] * 3
