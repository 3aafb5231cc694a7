"""Which edits to a script and its modules change the fingerprint of its map function."""

import importlib
import itertools
import os
import sys
import types

import pytest

from map_reduce.errors import ConfigError
from map_reduce.fingerprints import describe_change, fingerprint_code
from map_reduce.job import Cache


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a script with its modules in a new folder, and return the fingerprint of its ``f``."""
    numbers = itertools.count()

    def run(script, cache=None, name="job.py", **modules):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        for module, text in modules.items():
            file = folder / f"{module.replace('__', '/', module.startswith('pkg'))}.py"
            file.parent.mkdir(exist_ok=True)
            file.write_text(text)
        main = types.ModuleType("__main__")
        main.__file__ = str(folder / name)
        found = []
        main.__take__ = lambda f: found.append(fingerprint_code({"map": f}, cache or Cache()))
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "__main__", main)
            patch.syspath_prepend(folder)
            try:
                exec(compile(f"{script}\n__take__(f)", main.__file__, "exec"), vars(main))
            finally:
                for loaded in [*sys.modules]:
                    if loaded.partition(".")[0] in (*modules, "pkg"):
                        del sys.modules[loaded]
        return found[0]

    return run


def variants(run, script, modules, cache=None):
    """Return the fingerprints with 1, again with 1, and with 2 in place of each §."""
    return [
        run(script.replace("§", n), cache, **{k: v.replace("§", n) for k, v in modules.items()})
        for n in "112"
    ]


RULES = {"rules": "def name(x):\n return x + §"}
FIXED = {"rules": "RATE = 0\ndef name(x):\n return x + RATE"}

CHANGES = {
    "constant": ("def f(x): return x + §", {}, "`f`"),
    "default": ("def f(x, n=§): return n", {}, "`f`"),
    "keyword default": ("def f(x, *, n=§): return n", {}, "`f`"),
    "inner code": ("def f(x): return [y + § for y in x]", {}, "`f`"),
    "closure": ("def g(n): return lambda x: n\nf = g(§)", {}, "`g.<locals>.<lambda>`"),
    "global": ("RATE = §\ndef f(x): return RATE", {}, "`RATE`"),
    "global in a class body": ("N = §\ndef f(x):\n class A: n = N", {}, "`N`"),
    "recursion": ("def g(x): return f(§)\ndef f(x): return g(x)", {}, "`g`"),
    "table of functions": ("def g(): return §\nT = {1: g}\ndef f(x): return T[x]()", {}, "`g`"),
    "attribute of a function": ("def f(x): return f.n\nf.n = §", {}, "`f`"),
    "partial": ("import functools\nf = functools.partial(max, §)", {}, "the argument map"),
    "method": ("class A:\n def m(s): return §\nf = A().m", {}, "`A.m`"),
    "base": ("class B:\n n = §\nclass A(B): pass\nf = A()", {}, "`B`"),
    "property": ("class A:\n @property\n def n(s): return §\nf = A", {}, "`A.n`"),
    "subclass": (
        "class B: pass\nclass A(B): n = §\ndef f(): return B.__subclasses__()",
        {},
        "`A`",
    ),
    "registered class": (
        "import abc\nclass f(abc.ABC): pass\nf.register([0, int, str][§])",
        {},
        "`f`",
    ),
    "enum": ("import enum\nclass f(enum.Enum):\n A = §", {}, "`f`"),
    "dataclass": ("import dataclasses as d\n@d.dataclass\nclass f:\n n: int = §", {}, "`f`"),
    "named tuple": ("import typing\nclass f(typing.NamedTuple):\n n: int = §", {}, "`f`"),
    "struct": ("import msgspec\nclass f(msgspec.Struct):\n n: int = §", {}, "`f`"),
    "generic": ("from typing import *\nT = TypeVar('T')\nclass f(Generic[T]): n = §", {}, "`f`"),
    "lru_cache": ("import functools\n@functools.cache\ndef f(x): return §", {}, "`f`"),
    "installed decorator": (
        "import contextlib\n@contextlib.contextmanager\ndef f(): yield §",
        {},
        "`f` (number 2)",
    ),
    "singledispatch": (
        "import functools\n@functools.singledispatch\ndef f(x): pass\n"
        "@f.register(int)\ndef g(x): return §",
        {},
        "`g`",
    ),
    "ready-made": ("from map_reduce import maps\nf = maps.fields(§)", {}, "the argument map"),
    "regex": ("import re\nR = re.compile('a', § * 8)\ndef f(): R", {}, "`R`"),
    "array": ("import numpy\nA = numpy.ones(9999)\nA[5000] = §\ndef f(): A", {}, "`A`"),
    "frame": ("import pandas\nD = pandas.DataFrame({'a': ['x§']})\ndef f(): D", {}, "`D`"),
    "which marker": (
        "A, B = object(), object()\nC = [0, A, B][§]\ndef f(): A, B, C",
        {},
        "sharing",
    ),
    "shared list": ("A = []\nB = [0, A, []][§]\ndef f(): A, B", {}, "sharing"),
    "docstring that is read": ("def f():\n 'Prompt §'\n return f.__doc__", {}, "docstring"),
    "globals()": ("N = §\ndef f(x): return globals()[x]", {}, "`N`"),
    "eval": ("N = §\ndef f(x): return eval(x)", {}, "`N`"),
    "imported function": ("from rules import name\ndef f(x): name(x)", RULES, "`rules.name`"),
    "attribute of a module": ("import rules\ndef f(x): rules.name(x)", RULES, "`rules.name`"),
    "getattr": ("import rules\ndef f(x): getattr(rules, x)", RULES, "`rules.name`"),
    "module as a default": ("import rules\ndef f(m=rules): pass", RULES, "`rules.name`"),
    "sys.modules": ("import sys\nN = §\ndef f(x): sys.modules[__name__].N", {}, "`N`"),
    "late import": ("def f(x):\n import rules", RULES, "the module rules"),
    "late import, loaded": ("import rules\ndef f(x):\n import rules", RULES, "`rules.name`"),
    "import_module": ("import importlib as i\ndef f(): i.import_module('rules')", RULES, "rules"),
    "import of an import": ("def f():\n import a", {"a": "import rules", **RULES}, "rules"),
    "relative import": (
        "from pkg.a import f",
        {"pkg____init__": "", "pkg__a": "def f():\n from . import b", "pkg__b": "N = §"},
        "the module pkg.b",
    ),
    "state of a module": ("import rules\nrules.RATE = §\nf = rules.name", FIXED, "`rules.RATE`"),
    "effect of an import": (
        "from a import f",
        {"a": "import rules\nrules.name(0)\ndef f(): pass", **RULES},
        "the module rules",
    ),
}


@pytest.mark.parametrize("case", CHANGES)
def test_edit_that_can_change_output_is_detected_and_described(run, case):
    script, modules, named = CHANGES[case]
    first, again, edited = variants(run, script, modules)
    assert describe_change(first.parts, again.parts) == ""
    assert first.digest == again.digest != edited.digest
    assert named in describe_change(first.parts, edited.parts)


JOBS = "def page(x): return x\ndef total(k, v): return §\nif __name__ == '__main__': total(1, 2)"

NO_CHANGES = {
    "reduce in the script": ("def f(x): return x\ndef reduce(k, v): return §\nN = §", {}),
    "reduce in the module": ("from jobs import page as f", {"jobs": JOBS}),
    "reduce beside an attribute": ("import jobs\ndef f(x): jobs.page(x)", {"jobs": JOBS}),
    "comments of a module": ("def f():\n import a", {"a": "'Doc §'\n# §\nN = 0"}),
    "lru_cache": ("import functools\n@functools.cache\ndef f(x): pass\nf(§)", {}),
    "random": ("from random import *\nseed(§)\nR = Random(§)\ndef f(): randint, R", {}),
    "logger": ("import logging\nL = logging.getLogger('f')\nL.debug('§')\ndef f(): L", {}),
    "lock": ("import threading\nL = threading.Lock()\n§ > 1 and L.acquire()\ndef f(): L", {}),
    "counter": ("import map_reduce\nC = map_reduce.counter('c')\nC.add(§)\ndef f(): C", {}),
    "flags": ("import enum\nclass f(enum.Flag): A = 1; B = 2\n§ > 1 and f.A | f.B", {}),
    "pickled class": ("import copy\nclass f: pass\n§ > 1 and copy.copy(f())", {}),
    "used frame": (
        "import pandas\nD = pandas.DataFrame({'a': [1]}, ['x'])\n§ > 1 and D.loc['x']\ndef f(): D",
        {},
    ),
    "line of a step": (
        "from map_reduce.plan.labels import StepLabel\nf = StepLabel(1, 'job.py:§', False)",
        {},
    ),
}


@pytest.mark.parametrize("case", NO_CHANGES)
def test_an_edit_that_cannot_change_the_output_is_ignored(run, case):
    first, _, edited = variants(run, *NO_CHANGES[case])
    assert describe_change(first.parts, edited.parts) == ""
    assert first.digest == edited.digest


def test_formatting_comments_docstrings_and_file_name_are_ignored(run):
    short = "def f(x):\n class A: n = 1\n try: y = x; z = y\n except KeyError: pass\n return 5"
    long = (
        "\n\ndef f(x):\n 'Doc.'\n class A:\n  'Doc.'\n  n = 1\n # why\n try:\n  y = x\n\n  z = y\n"
        " except KeyError:\n  pass\n return 5"
    )
    assert run(short).digest == run(long, name="<ipython-input-7>").digest


def test_fingerprint_uses_loaded_code_if_file_is_edited_after_import(run):
    script = "import rules\nopen(rules.__file__, 'w').write('def name(x): pass')\nf = rules.name"
    first, again, edited = variants(run, script, RULES)
    assert first.digest == again.digest != edited.digest


def test_monkeypatch_of_installed_package_changes_fingerprint(run, monkeypatch):
    monkeypatch.setattr("textwrap.indent", None)
    script = "import textwrap\ntextwrap.indent = lambda: §\ndef f(x): textwrap.fill(x)"
    first, again, edited = variants(run, script, {})
    assert first.digest == again.digest != edited.digest


def test_default_socket_timeout_does_not_change_fingerprint(run):
    script = "import socket\nif __name__ == '': socket.setdefaulttimeout(5)\nf = len"
    assert run(script).digest == run("f = len").digest


@pytest.mark.skipif(sys.version_info < (3, 15), reason="Python has no lazy imports")
@pytest.mark.parametrize(
    ("statement", "use"),
    [
        ("import rules", "rules.name(x)"),
        ("from rules import name", "name(x)"),
        ("from rules import name", "eval(x)"),
    ],
)
def test_lazy_import_has_same_fingerprint_as_regular_import(run, statement, use):
    script = f"{statement}\ndef f(x): return {use}"
    first, again, edited = variants(run, f"lazy {script}", RULES)
    assert first.digest == again.digest != edited.digest
    assert first.digest == variants(run, script, RULES)[0].digest


def test_decimal_context_changes_fingerprint(run):
    import decimal

    first = run("f = len")
    with decimal.localcontext() as context:
        context.prec = 5
        assert describe_change(first.parts, run("f = len").parts).startswith("the decimal context")


@pytest.mark.parametrize(
    "script",
    [
        "import os\ndef f(): os.environ.get('MODEL')",
        "from os import getenv as g\nN = 'MODEL'\ndef f(): g(N)",
        "from os import environ as e\ndef g(n): e[n]\ndef f(): g('MODEL')",
        "def f():\n import late",
    ],
)
def test_only_referenced_environment_variables_change_fingerprint(run, monkeypatch, script):
    late = "import os\nM = os.getenv('MODEL')"
    monkeypatch.setenv("MODEL", "a")
    first = run(script, late=late)
    monkeypatch.setenv("OTHER", "b")
    assert run(script, late=late).digest == first.digest
    monkeypatch.setenv("MODEL", "b")
    change = describe_change(first.parts, run(script, late=late).parts)
    assert change == "the environment variable MODEL has changed"


@pytest.mark.parametrize(
    "script", ["import sample_lib\nf = sample_lib.g", "def f():\n import sample_lib"]
)
def test_package_and_dependency_versions_change_fingerprint(run, tmp_path, monkeypatch, script):
    def install(number, version, base_version, code="def g(): pass", *, direct=False):
        site = tmp_path / f"site{number}"
        for project, release in (("the_lib", version), ("base", base_version)):
            record = site / f"{project}-{release}.dist-info"
            record.mkdir(parents=True)
            (record / "METADATA").write_text(f"Version: {release}\nRequires-Dist: Base>=1\n")
            (record / "RECORD").write_text("sample_lib.py,,\n" if project == "the_lib" else "")
            if direct:
                (record / "direct_url.json").write_text("{}")
        (site / "sample_lib.py").write_text(code)
        with monkeypatch.context() as patch:
            patch.syspath_prepend(site)
            importlib.invalidate_caches()
            try:
                return run(script).parts["the package sample_lib"]
            finally:
                sys.modules.pop("sample_lib", None)

    assert install(0, "1", "1") == install(1, "1", "1")
    others = [install(2, "1", "1"), install(3, "2", "1"), install(4, "1", "2")]
    others += [install(5, "1", "1", direct=True), install(6, "1", "1", "def g(): 1", direct=True)]
    assert len({*others}) == 5


@pytest.mark.parametrize(
    ("script", "named"),
    [
        ("G = (x for x in 'a')\ndef f(): G", "`G` cannot be compared"),
        ("import importlib\ndef f(x): importlib.import_module(x)", "a module that `f` imports"),
    ],
)
def test_object_without_fingerprint_never_matches_and_is_reported(run, script, named):
    first, again = run(script), run(script)
    assert first.digest != again.digest
    assert describe_change(first.parts, again.parts).startswith(named)
    assert run(script, Cache(version=1)).digest == run(script, Cache(version=1)).digest


@pytest.mark.parametrize("case", ["constant", "global", "method", "imported function", "array"])
def test_explicit_version_replaces_code_fingerprint(run, case):
    script, modules, _ = CHANGES[case]
    first, _, edited = variants(run, script, modules, Cache(version="1"))
    assert first.digest == edited.digest
    other, *_ = variants(run, script, modules, Cache(version="2"))
    assert describe_change(first.parts, other.parts) == "the version has changed"


@pytest.mark.parametrize(
    "script",
    [
        "def g§(): pass\nf = g§",
        "f = lambda x: x + §",
        "class A:\n def __init__(s, n): s.n = n\nf = A(§)",
        *(CHANGES[case][0] for case in ("partial", "ready-made", "closure")),
    ],
)
def test_different_jobs_with_same_version_have_different_fingerprints(run, script):
    first, again, other = variants(run, script, {}, Cache(version="1"))
    assert first.digest == again.digest != other.digest


def test_different_scripts_with_same_version_have_different_fingerprints(run):
    script, cache = "def f(): pass", Cache(version="1")
    assert run(script, cache, "a.py").digest != run(script, cache, "b.py").digest


@pytest.mark.parametrize("declared", ["data/rules.csv", "data", "data/*.csv", "**/*.csv"])
def test_declared_files_are_fingerprinted_by_content(tmp_path, declared):
    def take(folder, text):
        (tmp_path / folder / "data").mkdir(parents=True)
        (tmp_path / folder / "data/rules.csv").write_text(text)
        os.utime(tmp_path / folder / "data/rules.csv", (len(folder), len(folder)))
        return fingerprint_code({}, Cache(files=tmp_path / folder / declared, version=1)).digest

    assert take("a", "1") == take("moved", "1") != take("b", "2")


def test_missing_declared_file_raises_config_error(tmp_path):
    with pytest.raises(ConfigError, match=r"there is no file .*rules\.csv"):
        fingerprint_code({}, Cache(files=tmp_path / "rules.csv"))


def test_declared_values_change_fingerprint():
    first, other = (fingerprint_code({}, Cache(values={"model": n}, version=1)) for n in "ab")
    assert describe_change(first.parts, other.parts) == "the declared values have changed"


def test_change_description_lists_at_most_three_changes():
    before, now = (dict.fromkeys("abcde", digest) for digest in (b"1", b"2"))
    assert describe_change(before, now) == "a, b, c and 2 more have changed"
