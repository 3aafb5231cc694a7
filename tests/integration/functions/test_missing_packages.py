"""Real nodes in an environment that has only the library's required dependencies."""

from __future__ import annotations

import gzip
import importlib
import os
import subprocess
import sys
import sysconfig
import textwrap
import venv
from functools import partial
from pathlib import Path

import openpyxl
import pyarrow.parquet
import pytest
from lz4 import frame
from store_servers import closing_store_connections, web_server

from map_reduce import Excel, Files, Options, Parquet, ServerInterface, reducers
from map_reduce.client.checks import package_check
from map_reduce.client.checks.required_modules import NeededModule
from map_reduce.errors import ConfigError, MapReduceError
from map_reduce.pickling import process_settings
from map_reduce.session import node_process
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.*packages")]

ROOT = Path(__file__).parents[3]
SITE = sysconfig.get_path("purelib")
REQUIRED = ("Pyro4", "serpent", "msgspec", "cloudpickle", "typing_extensions")
LOCAL_CURE = "in the environment in which `map-reduce cluster` runs"


@pytest.fixture(scope="module")
def bare_command(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bare")
    venv.create(folder, symlinks=True)
    site = next(folder.glob("lib/*/site-packages"))
    for path in [ROOT / "map_reduce", *Path(SITE).iterdir()]:
        if path.stem in (*REQUIRED, "map_reduce") and not (site / path.name).exists():
            (site / path.name).symlink_to(path)
    return [str(folder / "bin/python"), "-m", "map_reduce"]


@pytest.fixture(scope="module")
def cluster(bare_command):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_process, "program_command", lambda: bare_command)
        patch.delenv("PYTHONPATH", raising=False)
        with LocalCluster(1, slots=1) as started:
            patch.undo()
            yield started


@pytest.fixture
def borrowing(cluster):
    with ServerInterface(str(cluster.nodes[0].address), quiet=True) as server:
        yield server


def hide_packages(monkeypatch):
    """Act as if the script's packages were in a folder that the node does not have."""
    for module in (package_check, process_settings):
        monkeypatch.setattr(module, "import_path", lambda: [str(Path(__file__).parent)])


@pytest.fixture
def server(borrowing, monkeypatch, tmp_path):
    hide_packages(monkeypatch)
    monkeypatch.chdir(tmp_path)
    return borrowing


@pytest.fixture
def refused(tmp_path):
    """Return a helper that asserts that a run is rejected before its function is ever called."""
    mark = tmp_path / "called"

    def check(run, *texts):
        with pytest.raises(ConfigError, match="not started, because no node has") as raised:
            run(lambda *record: mark.touch() or [(1, 1)])
        assert [text for text in texts if text not in str(raised.value)] == []
        assert not mark.exists()

    return check


def write_input(kind):
    if kind == "pyarrow":
        pyarrow.parquet.write_table(pyarrow.table({"a": [1]}), "in.parquet")
        return Parquet("in.parquet")
    if kind == "openpyxl":
        book = openpyxl.Workbook()
        book.active.append(["a"])
        book.active.append([1])
        book.save("in.xlsx")
        return Excel("in.xlsx")
    Path("a.txt").write_text("a\n")
    Path("b.lz4").write_bytes(frame.compress(b"b\n"))
    return [Path("a.txt"), Path("b.lz4")]


@pytest.mark.parametrize("package", ["pyarrow", "openpyxl", "lz4"])
def test_input_needing_missing_package_is_rejected(server, refused, package):
    data = write_input(package)
    texts = f"{package}, which it needs to read", f"pip install {package} {LOCAL_CURE}"
    refused(lambda note: server.read(data).map(note).collect(), *texts)
    refused(lambda note: server.startup(data, note, reducers.sum), *texts)


def test_misleading_file_extension_does_not_require_package(server):
    Path("a.lz4").write_bytes(gzip.compress(b"a\n"))
    assert server.read(Path("a.lz4")).collect() == ["a"]


def test_url_input_is_rejected_only_if_nodes_must_read_it(server, refused):
    with closing_store_connections(), web_server() as web:
        web.files["a.txt"] = b"a\n"
        data = Files(web.address("a.txt"))
        refused(lambda note: server.read(data).map(note).collect(), "install fsspec aiohttp")
        # Without range requests or a known size, the script downloads the file itself.
        web.supports_ranges = web.reports_size = False
        assert server.read(data).collect() == ["a"]


@pytest.mark.parametrize(
    ("format", "package"), [("parquet", "pyarrow"), ("csv.zst", "backports.zstd")]
)
def test_output_format_needing_missing_package_is_rejected(server, refused, format, package):
    if package == "backports.zstd" and sys.version_info >= (3, 14):
        pytest.skip("Python has Zstandard")
    text = f"{package}, which it needs to save as {format}"
    refused(lambda note: server.read([1]).map(note).sort().save("a/b", format=format), text)
    refused(lambda note: server.read([1]).map(note).save("a/b", format, single_file=True), text)
    assert [*Path().iterdir()] == []
    Path("mine").mkdir()
    refused(lambda note: server.read([1]).map(note).save("mine/b", format), text)
    assert [*Path().rglob("*")] == [Path("mine")]
    for options in (Options(), Options(retry=2)):
        start = partial(server.startup, [1], save_as=format, options=options)
        refused(lambda note, start=start: start(note, reducers.sum), text)


@pytest.mark.parametrize("options", [Options(), Options(seed=1)])
def test_dataframe_batches_are_rejected_without_pandas(server, refused, options):
    def run(note):
        rows = server.read([1], options=options).map(note).sort()
        rows.map_batches(lambda frame: frame, format="pandas").collect()

    refused(run, "for map_batches(format='pandas')", "pip install pyarrow pandas")


def test_unconditional_import_of_missing_package_is_rejected(server, refused):
    def late(*record):
        import lz4.frame

        yield lz4.frame, 1

    texts = "lz4, which it needs for the import in", "late", "`map-reduce stop`"
    refused(lambda note: server.read([1]).map(note).sort().flat_map(late).collect(), *texts)
    refused(lambda note: server.startup([1], note, late), *texts)
    refused(lambda note: list(server.map(late, [1])), *texts)
    refused(lambda note: list(server.map(late, [1], [2])), *texts)
    ignoring = server.read([], options=Options(on_package_mismatch="ignore"))
    assert ignoring.flat_map(late).collect() == []


def test_executor_checks_imports_of_function_but_not_of_arguments(server, refused):
    def late(*arguments):
        import lz4

        return lz4

    with server.executor() as executor:
        refused(lambda note: executor.submit(partial(late, 1), note).result(), "lz4", "late")
        assert executor.submit(callable, late).result()
        assert executor.submit(lambda function: 7, late).result() == 7
    with server.executor(options=Options(on_package_mismatch="ignore")) as executor:
        assert isinstance(executor.submit(late).exception(), ModuleNotFoundError)


OWN_MODULES = {
    "own_loaded": """
        'A module that the script imports.'
        import os, lz4.frame
        from openpyxl import Workbook, __version__ as version
        try:
            import pyarrow
        except ImportError:
            pyarrow = None

        def packs(item): return len(lz4.frame.compress(b""))
        def makes(item): return Workbook().sheetnames
        def calls(item): return 1 + packs(item)

        def unrelated(item): return os.sep
        def reads_data(item): return version
        def tries(item): return pyarrow is None
        def seldom(item): return item or packs(item)
        def passes(item): return callable(packs)
        def generates(item): yield lz4
        def defers(item): return bool(generates(item))
        def imports_guarded(item): import own_guarded
        def imports_provided(item): import own_provider, provided_by_stub
        def provides(item): __import__("own_provider"); return needs_provided(item)
        def needs_provided(item): import provided_by_stub
        """,
    "own_unloaded": "import own_inner",
    "own_inner": "from lz4 import frame",
    "own_guarded": "try: import lz4\nexcept ImportError: pass",
    "own_provider": "import sys; sys.modules['provided_by_stub'] = sys",
}


@pytest.fixture
def own(monkeypatch, tmp_path):
    for name, text in OWN_MODULES.items():
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("own_loaded")
    del sys.modules["own_loaded"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("packs", "lz4, which it needs for the import in the module own_loaded"),
        ("makes", "openpyxl, which"),
        ("calls", "lz4, which"),
    ],
)
def test_missing_top_level_import_in_user_module_is_rejected(server, refused, own, name, text):
    function = getattr(own, name)
    refused(lambda note: server.read([1]).map(note).map(function).collect(), text)
    # Confirm that the rejection was justified: the import really fails on the node.
    with pytest.raises(MapReduceError, match="No module named"):
        list(server.map(function, [1], options=Options(on_package_mismatch="ignore")))


def test_imports_are_checked_in_modules_not_yet_loaded(server, refused, own):
    def imports(item):
        import own_unloaded

        return own_unloaded

    text = "lz4, which it needs for the import in the module own_inner"
    refused(lambda note: server.read([1]).map(note).map(imports).collect(), text)


def test_import_check_follows_script_function_into_user_module(server, refused, own):
    function = eval("lambda item: own.packs(item)", {"__name__": "__main__", "own": own})
    refused(lambda note: server.read([1]).map(note).map(function).collect(), "own_loaded")


def test_unused_missing_import_in_user_module_is_accepted(server, own):
    functions = own.unrelated, own.reads_data, own.tries, own.seldom, own.passes, own.defers
    rows = server.read([1])
    for function in (*functions, own.imports_guarded, own.imports_provided, own.provides):
        rows = rows.map(function)
    assert rows.collect() == [None]


def test_fallback_registered_in_sys_modules_satisfies_import(server, monkeypatch, tmp_path):
    (tmp_path / "own_fallback.py").write_text(
        "import sys, zlib\ntry: import lz4\nexcept ImportError: sys.modules['lz4'] = zlib"
    )
    (tmp_path / "own_work.py").write_text(
        "import lz4\ndef top(item): return lz4.__name__\n"
        "def late(item):\n import lz4\n return item, lz4.__name__"
    )
    monkeypatch.syspath_prepend(tmp_path)
    script = {"__name__": "__main__"}
    try:
        exec("import own_fallback, own_work\nfirst = lambda item: own_fallback and item", script)
        rows = server.read([1]).map(script["first"])
        work = script["own_work"]
        assert rows.map(work.top).map(work.late).collect() == [("zlib", "zlib")]
    finally:
        del sys.modules["own_fallback"], sys.modules["own_work"]


def test_module_added_to_sys_path_at_run_time_is_rejected_by_default(server):
    folder = Path("plugins").absolute()
    folder.mkdir()
    (folder / "provided.py").write_text("VALUE = 7")

    def use(item):
        import provided

        return provided.VALUE

    def run(options):
        rows = server.read([str(folder)], options=options)
        return rows.map(lambda path: sys.path.append(path)).map(use).collect()

    with pytest.raises(ConfigError, match=r'no node has provided.*on_package_mismatch="ignore"'):
        run(Options())
    assert run(Options(on_package_mismatch="ignore")) == [7]


def test_package_check_does_not_wait_for_unresponsive_node(server, monkeypatch):
    session, needs = server._session, [NeededModule("lz4", "lz4", "for a test")]
    session.members()
    with pytest.raises(ConfigError, match="no node has lz4"):
        package_check.require_modules(session, needs)
    monkeypatch.setattr(type(session.peers), "is_silent", lambda peers, address: True)
    assert package_check.require_modules(session, needs) == frozenset()


def test_optional_import_of_missing_package_is_accepted(server):
    def tries(item):
        try:
            import lz4
        except ImportError:
            return "without"
        return lz4

    def seldom(item):
        if item is None:
            import lz4

            return lz4
        return item

    assert server.read([1]).map(tries).map(seldom).collect() == ["without"]
    with pytest.raises(MapReduceError, match=r"(?s)No module named 'lz4'.*`map-reduce stop`"):
        server.read([None]).map(seldom).collect()


def test_captured_missing_module_fails_before_first_call(server):
    mark = Path("called").absolute()
    rows = server.read([1]).map(lambda item: mark.touch() or item).sort()
    with pytest.raises(MapReduceError, match=r"(?s)lz4.*`map-reduce stop`"):
        rows.map(lambda item, module=frame: module).collect()
    assert not mark.exists()


def test_missing_environment_variable_error_names_cluster_command(server):
    with pytest.raises(MapReduceError, match="set NO_SUCH_RATE for `map-reduce cluster`; or"):
        server.read([1]).map(lambda item: os.environ["NO_SUCH_RATE"]).collect()


def test_cli_rejects_output_format_needing_missing_package(cluster, tmp_path):
    (tmp_path / "in.txt").write_text("a\n")
    hiding = (
        "from map_reduce.client.checks import package_check; package_check.import_path = list; "
        "import map_reduce.__main__"
    )
    flags = "--map", "words", "--reduce", "sum", "--output", "out", "--format", "parquet"
    address = str(cluster.nodes[0].address)
    done = subprocess.run(
        [sys.executable, "-c", hiding, "run", "in.txt", *flags, "--address", address],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 2
    assert "no node has pyarrow" in " ".join(done.stderr.split())
    assert not (tmp_path / "out").exists()


def test_package_available_only_on_client_sys_path_is_accepted(borrowing, tmp_path):
    borrowing.read([{"a": 1}]).save(tmp_path / "out", format="parquet")
    assert borrowing.read(Parquet(tmp_path / "out")).collect() == [{"a": 1}]


def test_tasks_are_scheduled_on_node_that_has_package(bare_command, monkeypatch, tmp_path):
    with ChaosCluster(1) as cluster:
        monkeypatch.setattr(node_process, "program_command", lambda: bare_command)
        monkeypatch.delenv("PYTHONPATH", raising=False)
        cluster.add()
        cluster.await_whole()
        hide_packages(monkeypatch)
        with ServerInterface(str(cluster.nodes[1].address), quiet=True) as server:
            rows = server.read(range(2000)).map(lambda number: {"prefix": sys.prefix})
            rows.save(tmp_path / "out", format="parquet")
    assert {*pyarrow.parquet.read_table(tmp_path / "out")["prefix"].to_pylist()} == {sys.prefix}
