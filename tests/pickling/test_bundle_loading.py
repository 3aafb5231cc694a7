"""A worker loads a code bundle, and imports modules from it."""

import builtins
import importlib
import linecache
import marshal
import os
import pickle
import random
import sys
import textwrap
import zlib

import pytest
from fake_processes import Unloadable

from map_reduce.errors import FunctionError, MapReduceWarning
from map_reduce.pickling import (
    PROCESS,
    arrival,
    log_settings,
    markers,
    process_settings,
    relative_paths,
    state,
)
from map_reduce.pickling.comparison import digest_variable
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.module_loader import ENDLESS_IMPORT, ModuleSource
from map_reduce.pickling.pickler import Pickler, dump_bytes
from map_reduce.pickling.process_state import ImportFailure, PreparationError
from map_reduce.pickling.stand_ins import install_stand_in, installed_stand_ins
from map_reduce.util import hints
from map_reduce.util.job_local import SCRIPT_JOB, ScriptJob


def make_source(name, text="", **fields):
    text = textwrap.dedent(text).lstrip()
    file = f"/project/{name}.py"
    code = zlib.compress(marshal.dumps(compile(text, file, "exec")))
    return ModuleSource(name, file, None, code, zlib.compress(text.encode()), {}, True)._replace(
        **fields
    )


@pytest.fixture
def load(sandbox, monkeypatch):
    """Load a bundle in a worker whose only process setting is the list ``load.applied``."""

    def load(*sources, settings=(), arrive=arrival.arrive, **fields):
        sandbox.names.update(source.name for source in sources)
        settings = {"argv": ["job.py"], "path": [], "logging": {}, **dict(settings)}
        arrive(pickle.dumps(arrival.CodeBundle({}, {}, settings, sources, {})._replace(**fields)))

    load.applied = [0]
    setting = "sys", lambda: load.applied[-1], 0, load.applied.append
    monkeypatch.setattr(process_settings, "_SETTINGS", {"limit": setting})
    monkeypatch.setattr(process_settings, "_is_logging_configured", bool)
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(linecache, "cache", {})
    monkeypatch.setitem(sys.modules, "__mp_main__", PROCESS.main)
    PROCESS.become_worker()
    return load


def describe_module(name, **values):
    return state.ModulesState([state.ObjectNode(state.MODULE, name, name, [*values.items()])], [])


def test_process_is_prepared_before_modules_are_imported(load, monkeypatch):
    monkeypatch.setattr(builtins, "ADDED", 0, raising=False)
    text = """
    import os, random, sys
    from map_reduce.pickling import PROCESS
    random.seed(1)
    SEEN = os.environ['SHOP_MODE'], [*sys.argv], ADDED, PROCESS.is_importing
    """
    before = random.getstate()
    load(
        make_source("rules", text),
        make_source("late", is_loaded=False),
        main={"__file__": "job.py", "A": 1},
        settings={"limit": 5, "warnings": ("filter",), "generators": ("flag",)},
        variables={"SHOP_MODE": "fast"},
        installed={"builtins": {"ADDED": 2}},
        changes={"rules": {"RATE": 3}},
        rest=[pickle.dumps(Unloadable()), pickle.dumps({"A": 0, "B": 4})],
        import_sites=(("jobs", 7),),
    )
    rules = sys.modules["rules"]
    assert (*rules.SEEN, rules.RATE, rules.__file__) == (
        "fast",
        ["job.py"],
        2,
        True,
        3,
        "/project/rules.py",
    )
    assert "late" not in sys.modules
    assert sys.modules["__main__"] is sys.modules["__mp_main__"] is PROCESS.main
    assert (PROCESS.main.A, PROCESS.main.B, load.applied) == (1, 4, [0, 5])
    assert (PROCESS.warning_filters, PROCESS.generator_flags) == (("filter",), ("flag",))
    assert (PROCESS.import_sites, PROCESS.is_importing) == ((("jobs", 7),), False)
    assert PROCESS.variables == {"SHOP_MODE": "fast"}
    assert random.getstate() == before
    assert linecache.getline(rules.__file__, 3) == "random.seed(1)\n"


def test_private_bundle_replaces_environment_and_state_of_previous_job(load):
    names = "filled kept_alive problems aliases provisional_globals loading_earlier lines variables"
    vars(PROCESS).update(dict.fromkeys(names.split(), "stale"))
    variables = dict(os.environ)
    os.environ["ONLY_ON_NODE"] = "1"
    load(variables=variables, is_private=True, settings={"limit": 1})
    assert not any(getattr(PROCESS, name) for name in names.split())
    assert (PROCESS.is_private, "ONLY_ON_NODE" in os.environ, load.applied) == (True, False, [0, 1])


def test_additional_bundle_adds_only_what_is_missing(load, sandbox):
    vendor = sandbox.load("vendor", "", installed=True)
    common = {"settings": {"limit": 1}, "installed": {"vendor": {"N": 1}}}
    first = make_source("rules")
    load(first, lines={"job.py": [(4, "d\ne\n")]}, state=describe_module("rules", A=1), **common)
    rules, main = sys.modules["rules"], PROCESS.main
    assert (rules.A, vendor.N) == (1, 1)
    PROCESS.adds_bundles = True
    PROCESS.earlier_modules = ["plugin"]
    vendor.N = 2
    load.applied.append(2)
    load(
        first._replace(contents=dict.fromkeys("AB", pickle.dumps(3))),
        make_source("plugin", "import rules; rules.A = 4"),
        make_source("newer", "import rules; rules.C = 5"),
        lines={"job.py": [(2, "b\n"), (5, "e\n")]},
        state=describe_module("rules", A=6),
        **common,
    )
    assert (rules.A, rules.B, rules.C, vendor.N, load.applied[-1]) == (1, 3, 5, 2, 2)
    assert (sys.modules["rules"], PROCESS.main) == (rules, main)
    assert [*PROCESS.files] == ["rules", "plugin", "newer"]
    assert "".join(linecache.getlines("job.py")) == "\nb\n\nd\ne\n"


def test_bundle_only_supplies_shared_objects_outside_worker(load):
    PROCESS.is_worker = False
    graph = state.ModulesState([state.ObjectNode(state.NAMED, "", ("os", "path.join"))], [])
    for arrive in (arrival.arrive, arrival.arrive_sharing):
        load(make_source("rules"), state=graph, arrive=arrive)
    assert "rules" not in sys.modules
    assert arrival.get_shared_object(0) is os.path.join


def test_failed_preparation_is_not_blamed_on_functions(load):
    with pytest.raises(PreparationError, match="TypeError"):
        load(settings={"argv": None}, arrive=arrival.arrive_sharing)


def test_only_a_node_watches_paths_outside_folder_of_script(load, monkeypatch):
    nodes = []
    monkeypatch.setattr(relative_paths, "watch_relative_paths", lambda: nodes.append(PROCESS.node))
    for PROCESS.node in ("", "node"):
        load(settings={"folder": ("", 0, "", "")})
    assert (nodes, PROCESS.node_folder) == (["node"], os.getcwd())
    assert "was deleted" in PROCESS.folder_problem


def test_command_is_imported_then_patched_then_compared(load, sandbox):
    modules = {
        "tool/__init__": "N = 1",
        "tool/cli": "from tool import N\nclass A: x = y = 1",
        "late": "",
    }
    sandbox.write(modules, installed=True)
    one, two = (digest_variable(number, "tool") for number in (1, 2))
    digests = {"tool": {("N",): two}, "tool.cli": {("N",): one, ("A", "x"): one, ("A", "y"): two}}
    with pytest.warns(MapReduceWarning) as caught:
        load(settings={"command": digests | {"late": {("N",): one}}}, installed={"tool": {"N": 2}})
    assert [str(entry.message).split()[0] for entry in caught] == ["tool.cli.A.y"]
    with pytest.warns(MapReduceWarning, match=r"late\.N has a different value"):
        importlib.import_module("late")


def test_only_failing_statements_of_a_module_are_skipped(load):
    text = """
    from __future__ import annotations
    runs = []
    def fail(): runs.append(1); raise SystemExit('no')
    @fail()
    def first(): pass
    def second(x: Unknown): pass
    raise SystemExit('again')
    runs.append(2)
    """
    load(make_source("rules", text))
    assert sys.modules["rules"].runs == [1, 2]
    assert PROCESS.problems == [
        ("rules.py", 4, "SystemExit: no"),
        ("rules.py", 7, "SystemExit: again"),
    ]


def test_import_fails_if_it_would_fail_in_script_or_loop_forever(load):
    load(make_source("late", "1 / 0", is_loaded=False))
    with pytest.raises(ZeroDivisionError):
        importlib.import_module("late")
    with pytest.raises(ZeroDivisionError):
        load(make_source("rules", "1 / 0")._replace(text=b""))
    message = ENDLESS_IMPORT.format("shop.jobs", 12)
    text = f"from map_reduce.errors import *\nraise FunctionError('job: ' + {message!r} + '!')"
    with pytest.raises(FunctionError) as raised:
        load(make_source("rules", text))
    assert str(raised.value) == message


def test_bundle_has_packages_and_shadows_imported_modules(load, sandbox):
    sandbox.load("rules", "N = 0")
    load(
        make_source("shop", file=None, folders=["/project/shop"], code=b""),
        make_source("shop.late", "class A: NONE = object()", is_loaded=False),
        make_source("rules", file=None, code=b"", contents={"N": pickle.dumps(1)}),
    )
    assert ([*sys.modules["shop"].__path__], sys.modules["rules"].N) == (["/project/shop"], 1)
    assert markers.load_object("shop.late:A.NONE") is sys.modules["shop.late"].A.NONE


def test_imported_packages_omit_modules_of_job(load, sandbox):
    sandbox.write({"vendor": "", "late": ""}, installed=True)
    sandbox.names.add("legacy")
    load(
        make_source("rules", is_loaded=False),
        stand_ins={"legacy": "vendor"},
        variables={"SHOP": "1"},
    )
    count = len(sys.modules)
    exec("import late, rules, legacy", {})
    assert arrival.imported_packages(count) == (("late", "vendor"), {"SHOP": "1"})
    sandbox.write({"rules": ""})
    assert arrival.imported_packages(count)[0] == ()


def test_unloadable_variable_is_named(sandbox):
    main = sandbox.run("""
    A = C = 1
    def by_global(): return A, B, C
    def make(a, b, c): return lambda: (a, b, c)
    """)
    main.B = Unloadable()
    values = (
        main.by_global,
        main.make(1, main.B, 2),
        main.make(1, main.by_global, 2),
        main.B,
        main.make,
    )
    names = [arrival.find_unloadable_variable(dump_bytes(value, Pickler)) for value in values]
    assert names == ["B", "b", "B", "", ""]


@pytest.mark.parametrize("has_unpicklable", [False, True])
def test_child_of_worker_gets_globals_and_modules(load, sandbox, has_unpicklable):
    load(make_source("rules", "N = 1"), main={"__file__": "job.py"})
    PROCESS.main.A = PROCESS.main.B = [2]
    if has_unpicklable:
        PROCESS.main.rows = (n for n in [])
    for _ in range(2):
        pickled = pickle.dumps(PROCESS.main.__spec__.name)
        sandbox.restart()
        name = pickle.loads(pickled)
        main = sys.modules["__main__"]
        assert (main.A, main.__file__, main.__spec__.name) == ([2], "job.py", name)
        assert (main.A is main.B) != has_unpicklable
        assert (__import__("rules").N, PROCESS.is_worker, [*PROCESS.files]) == (1, True, ["rules"])


def test_stand_in_replaces_package_and_its_submodules(sandbox):
    sandbox.write({"legacy/__init__": "", "legacy/a": "", "legacy_other": ""})
    sandbox.write({"shop/__init__": "", "shop/a": "", "shop/b": "import shop.absent"})
    importlib.import_module("legacy.a")
    finders = len(sys.meta_path)
    for _ in range(2):
        install_stand_in("legacy", "shop")
    assert (installed_stand_ins()["legacy"], len(sys.meta_path)) == ("shop", finders + 1)
    assert importlib.import_module("legacy.a").__name__ == "shop.a"
    assert importlib.import_module("legacy_other").__name__ == "legacy_other"
    for name, message in (("legacy.b", "shop.absent"), ("legacy.c", "not supported by shop")):
        with pytest.raises(ModuleNotFoundError, match=message):
            importlib.import_module(name)


def test_import_hooks_run_once_and_end_with_inline_attempt(sandbox):
    sandbox.write({"shop/__init__": "", "shop/a": "", "shopping": "", "space/a": "", "late": ""})
    seen = []
    hooks = dict.fromkeys(["shop", "shop.a", "shopping", "space.a", "late"], seen.append)
    token = SCRIPT_JOB.set(job := ScriptJob())
    try:
        when_imported({"os": lambda _: __import__("shop"), **hooks})
    finally:
        SCRIPT_JOB.reset(token)
    exec("import shop.a, space.a, shopping", {})
    importlib.reload(seen[0])
    job.after_attempt.close()
    importlib.import_module("late")
    assert [module.__name__ for module in seen] == ["shop", "shop.a", "space.a", "shopping"]
    assert seen[1].__loader__ is seen[1].__spec__.loader
    assert type(seen[1].__loader__) is importlib.machinery.SourceFileLoader


def test_module_is_imported_only_from_expected_file(load, sandbox):
    sandbox.write({"shop/__init__": "", "shop/a": ""})
    load(make_source("late", is_loaded=False))
    assert PROCESS.find_matching_module("shop.a", "other.py") is None
    assert PROCESS.find_matching_module("absent", None) is None
    assert "shop" not in sys.modules
    assert PROCESS.find_matching_module("shop.a", str(sandbox.project / "shop" / "a.py"))
    assert PROCESS.find_matching_module("late", "/project/late.py")


def test_errors_are_explained_by_what_node_is_missing(sandbox, monkeypatch):
    with pytest.raises(KeyError) as raised:
        os.environ["SHOP_ABSENT"]
    assert "no environment variable SHOP_ABSENT" in PROCESS.explain(raised.value)
    assert PROCESS.explain(KeyError("A")) == PROCESS.explain(NameError()) == ""
    PROCESS.is_private = True
    assert PROCESS.explain(raised.value) == ""
    monkeypatch.setattr(hints, "package_versions_hint", str)
    for origin, hint in (("embedded", ""), ("ssh", "if your script has this package, ssh")):
        monkeypatch.setattr(hints, "current_cluster_origin", lambda origin=origin: origin)
        assert PROCESS.explain(ModuleNotFoundError()) == hint
    PROCESS.problems = [ImportFailure("a.py", line, "no") for line in (1, 2, 3, 4)]
    for kind in (NameError, AttributeError, ImportError):
        assert PROCESS.explain(kind()).endswith(
            ": no (a.py, line 1); no (a.py, line 2); no (a.py, line 3)"
        )
    assert PROCESS.explain(ValueError()) == ""


def test_folder_of_node_is_named_if_it_can_be_the_cause(sandbox):
    caused, during = ValueError("a"), ValueError("a")
    caused.__cause__ = during.__context__ = OSError(2, "missing", "/a", None, "b")
    PROCESS.folder_problem = "it is hidden"
    assert (
        PROCESS.describe(caused) == f"ValueError: a (the relative path 'b' starts at {os.getcwd()})"
    )
    PROCESS.node_folder = os.getcwd()
    for error in (caused, during, FileNotFoundError(), OSError("no such directory")):
        assert f"start at {os.getcwd()}, because it is hidden" in PROCESS.explain(error)
    for error in (OSError(2, "missing", "/a"), OSError("full"), ValueError("directory")):
        assert PROCESS.explain(error) == ""
    PROCESS.relative_path = "used"
    assert PROCESS.explain(ValueError())


def test_first_bundle_sets_up_django_and_logging(load, monkeypatch):
    calls = []
    monkeypatch.setattr(process_settings, "prepare_django", lambda _: calls.append("django"))
    monkeypatch.setattr(log_settings, "apply_logging_settings", lambda _: calls.append("logging"))
    for PROCESS.adds_bundles in (False, True):
        load(settings={"logging": {"loggers": {}}})
    assert calls == ["django", "logging"]


def test_hook_for_missing_module_does_not_hide_import_error(sandbox):
    when_imported({"absent_module": pytest.fail})
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("absent_module")
