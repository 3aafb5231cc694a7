"""Which parts of a fingerprint an edit changes."""

import builtins
import os

import pytest

from map_reduce.fingerprints.fingerprint import complete_parts
from map_reduce.fingerprints.tokens import is_global_name
from map_reduce.fingerprints.walk import UNKNOWN_PART, ContentWalk, NameWalk, Walk
from map_reduce.pickling import markers
from map_reduce.pickling.pickler import get_class_token

VENDOR = {
    "vendor/__init__": """
        from . import inner
        def call(): pass
        def wrap(n): return lambda: (n, HIDDEN)
        HIDDEN = 0
        class Model:
            def __init_subclass__(cls): pass
    """,
    "vendor/inner": "def call(): pass",
}


def find_changed_parts(sandbox, script, modules, make_walk=Walk):
    """Return the parts of ``f`` that differ if each § is replaced with 0 and with 1."""
    if "vendor" in script:
        sandbox.write(VENDOR, installed=True)
    runs = []
    for number in "01":
        sandbox.move()
        sandbox.write({name: text.replace("§", number) for name, text in modules.items()})
        walk = make_walk()
        walk.add_roles({"map": sandbox.run(script.replace("§", number)).f})
        runs.append(complete_parts(walk).items())
    return {name.strip("`") for name, _ in runs[0] ^ runs[1]}


SCRIPTS = {
    "functions": (
        """
        import functools
        def code(): return [lambda: §]
        def default(n=§): pass
        def keyword(*, n=§): pass
        def annotated(n: [int, str][§]): pass
        def tagged(): pass
        def named(): pass
        def documented(): '§'
        def unused(): return §
        def make(n):
            return lambda: (a, n)
            a = 0
        tagged.n = §; named.__name__ = 'n§'; first = make(0); second = make(§)
        @functools.singledispatch
        def show(x): pass
        show.register([int, str][§], len)
        def g(): return f, code, default, keyword, annotated, tagged, named, documented
        def f(): return g, first, second, show
        """,
        {"code", "default", "keyword", "annotated", "tagged", "named", "show"}
        | {"make.<locals>.<lambda>` (number 2)"},
    ),
    "globals": (
        """
        import random
        A = B = C = UNUSED = §; RNG = random.Random(); draw = random.randint
        class Row: n = §
        def f(row: 'Row'): return A, RNG, draw, lambda: B.real, [C for _ in row]
        """,
        {"A", "B", "C", "Row"},
    ),
    "classes": (
        """
        import abc, vendor
        class Meta(type): n = §
        class Base(metaclass=Meta): n = §
        class Child(Base): '§'
        class Unused(Base): n = §
        class Annotated: n: [int, str][§]
        class Renamed: n§ = 0
        class Shape(abc.ABC): pass
        Shape.register([int, str][§])
        class Schema(vendor.Model): '§'
        class Getter: n = property([min, max][§])
        class Setter: n = property(len, [min, max][§])
        class Deleter: n = property(len, len, [min, max][§])
        def f(): return Child, Annotated, Renamed, Shape, Schema, Getter, Setter, Deleter
        """,
        {"Meta", "Base", "Annotated", "Renamed", "Shape", "Schema", "Getter", "Setter", "Deleter"},
    ),
    "structs": (
        """
        from msgspec import Struct, field
        class A(Struct): n: int = §
        class B(Struct): n: int = field(name='n§')
        class C(Struct): n: int = field(default_factory=[int, str][§])
        class D(Struct, omit_defaults=bool(§)): pass
        def f(): return A, B, C, D
        """,
        {*"ABCD"},
    ),
    "subclasses": (
        "class A: pass\nclass B(A): pass\nclass C(B): n = §\ndef f(): return A.__subclasses__()",
        {"C"},
    ),
    "docstring": ("class A: '§'\ndef f(): return A.__doc__", {"a docstring"}),
    "inner docstring": ("def f():\n def g(): '§'\n return getdoc(g)", {"a docstring"}),
    "eval": ("'§'\nN = §\ndef f(name): return eval(name)", {"N"}),
    "frame": ("N = §\ndef f(frame): return frame.f_globals", {"N"}),
    "shared list": ("A = []; B = [A, []][§]\ndef f(): return A, B", {"the sharing of objects"}),
    "shared sentinel": ("A = object(), object(); f = A, A[§]", {"the sharing of objects"}),
    "shared instance": ("class A: pass\na = A(); f = a, [a, A()][§]", {"the sharing of objects"}),
    "shared value": ("class A: __eq__ = len\na = A(); f = a, [a, A()][§]", set()),
    "installed code": (
        """
        import vendor
        def outer(): return §
        def inner(): return §
        vendor.call = outer; vendor.inner.call = inner; wrapped = vendor.wrap(§)
        def f(): return vendor.call(), vendor.inner.call(), wrapped
        """,
        {"outer", "inner", "vendor.wrap.<locals>.<lambda>"},
    ),
    "patch of locally imported module": (
        """
        import vendor
        def g(): return §
        vendor.call = g
        def f():
            import vendor
            vendor.call()
        """,
        {"g"},
    ),
    "environment": (
        """
        import os
        os.environ.update({f'V_{name}': '§' for name in 'ABCDEFGH'})
        NAME = 'V_B'
        def make(c): return lambda d='V_D', *, e='V_E': (os.getenv('V_A'), NAME, c, '$V_F/${V_G}')
        f = make('V_C')
        """,
        {f"the environment variable V_{name}" for name in "ABCDEFG"},
    ),
    "unread variable": ("import os; os.environ['V_A'] = '§'\ndef f(): return 'V_A'", set()),
    "computed import": (
        "def f(name): return __import__(name)",
        {f"a module that `f` imports{UNKNOWN_PART} (its name is computed)"},
    ),
    "unpicklable": (
        "class A:\n def __reduce__(self): raise OSError('no')\nf = A()",
        {f"the argument map{UNKNOWN_PART} (OSError: no)"},
    ),
}


@pytest.mark.parametrize(("script", "parts"), SCRIPTS.values(), ids=list(SCRIPTS))
def test_edit_of_script_changes_only_affected_parts(sandbox, script, parts):
    assert find_changed_parts(sandbox, script, {}) == parts


EDITED = "def g(): return §\n"

# The rest of a module, and whether its edit can change the effects of the import.
STATEMENTS = {
    "assignment": ("N = §", True),
    "alias": ("import os as n§", True),
    "indirect call": (EDITED + "def h(): g()\ndef i(): h()\ni()", True),
    "attribute": (EDITED + "if 0: x.g", True),
    "string": (EDITED + "N = 'g'", True),
    "any global": (EDITED + "globals()", True),
    "decorator": ("@id\n" + EDITED, True),
    "call in default": ("def g(n=int(§)): pass", True),
    "main guard with else": ("if __name__ == '__main__': pass\nelse: N = §", True),
    "unused code": (
        EDITED + "async def h(): g(§)\nclass A: '§'\n# §\nif __name__ == '__main__': g(§)",
        False,
    ),
}


@pytest.mark.parametrize(("text", "matters"), STATEMENTS.values(), ids=list(STATEMENTS))
def test_module_part_covers_code_that_runs_on_import(sandbox, text, matters):
    modules = {"rules": f"'§'\ndef f(): '§'\n{text}"}
    changed = find_changed_parts(sandbox, "from rules import f", modules)
    assert changed == ({"the module rules"} if matters else set())


MODULES = {
    "named attribute": (
        "import rules; rules.A = rules.B = A = §\ndef f(): return rules.A, A",
        {"rules": "C = §"},
        {"A", "rules.A", "the module rules"},
    ),
    "whole module": (
        "import rules; rules.A = §\ndef f(): return rules",
        {"rules": EDITED},
        {"rules.A", "rules.g", "the module rules"},
    ),
    "parent package": (
        "from shop.a import f",
        {"shop/__init__": "N = §", "shop/a": "class f: pass", "shop/b": "N = §"},
        {"the module shop"},
    ),
    "imports of imports": (
        "from shop.a import f",
        {
            "shop/__init__": "from . import b",
            "shop/a": "from .c import g as h\ndef f(): pass",
            "shop/b": "import rules",
            "shop/c": EDITED,
            "rules": "N = §",
        },
        {"the module shop.c", "the module rules"},
    ),
    "imported by workers": (
        "import os, extra; extra.N = os.environ['V_A'] = '§'\ndef f(): __import__('rules')",
        {"rules": EDITED + "def h(): __import__('extra'), getenv('V_A')", "extra": ""},
        {"the module rules", "extra.N", "the environment variable V_A"},
    ),
    "relative import in function": (
        "from shop.a import f",
        {"shop/__init__": "", "shop/a": "def f(): from . import b", "shop/b": EDITED},
        {"the module shop.b"},
    ),
    "computed import": (
        "def f(): import rules",
        {"rules": "def g(name): __import__(name)"},
        {f"a module that rules imports{UNKNOWN_PART} (its name is computed)"},
    ),
    "docstring": (
        "def f():\n import rules\n rules.__doc__",
        {"rules": "'§'"},
        {"the module rules"},
    ),
    "any module": (
        "import sys, rules; rules.A = §; del rules\ndef f(name): return sys.modules[name]",
        {"rules": ""},
        {"rules.A"},
    ),
    "own module": (
        "import sys, rules; rules.A = B = §; del rules\ndef f(): return sys.modules[__name__]",
        {"rules": ""},
        {"B"},
    ),
    "frame of script": (
        "from rules import f; N = f.__globals__['M'] = §",
        {"rules": "def f(x): x.f_globals"},
        {"N", "rules.M"},
    ),
    "module without functions": ("import rules as f", {"rules": "len('§')"}, {"the module rules"}),
    "relative computed import": (
        "def f(): import rules",
        {"rules": "import_module('a', package)"},
        {f"a module that rules imports{UNKNOWN_PART} (its name is computed)"},
    ),
}


@pytest.mark.parametrize(("script", "modules", "parts"), MODULES.values(), ids=list(MODULES))
def test_edit_of_modules_changes_only_affected_parts(sandbox, script, modules, parts):
    assert find_changed_parts(sandbox, script, modules) == parts


def test_added_builtin_is_a_part(sandbox, monkeypatch):
    monkeypatch.setattr(builtins, "RATE", 0, raising=False)
    script = "import builtins; builtins.RATE = §\ndef f(): return RATE"
    assert find_changed_parts(sandbox, script, {}) == {"builtins.RATE"}


def test_every_kind_of_use_adds_the_package(sandbox):
    source = "def call(): pass\ndef wrap(): return lambda: WORD"
    sandbox.write({f"lib{n}": source for n in range(7)}, installed=True)
    sandbox.write({"rules": "import lib5\ndef g(): pass", "late": ""})
    main = sandbox.run("""
    import lib0, lib2, lib4, lib6, rules
    from lib1 import call
    wrapped = lib4.wrap()
    def f():
        import lib2, lib3, late
        return lib0, call, wrapped, rules.g
    """)
    walk = Walk()
    walk.add_roles({"map": main.f})
    packages = {name for name in complete_parts(walk) if name.startswith("the package")}
    assert packages == {f"the package lib{n}" for n in range(6)}
    assert "WORD" in walk.installed_words - walk.words


def test_name_walk_covers_bound_values_but_not_code(sandbox):
    script = """
    import functools, sys
    N = §
    def plain(n=§): return N + §
    class A: n = §
    def make(n):
        def cell(): return n
        def default(m=n): pass
        def keyword(*, m=n): pass
        return cell, default, keyword
    show = functools.singledispatch(plain); show.register([int, str][§], len)
    f = plain, A(), make(§), lambda: §, (n for n in [§]), show, sys.modules[__name__]
    """
    nested = {f"make.<locals>.{name}" for name in ("cell", "default", "keyword")}
    assert find_changed_parts(sandbox, script, {}, NameWalk) == {"<lambda>", *nested}
    assert find_changed_parts(sandbox, "A = object(); B = object(); f = [[A, B][§]]", {}, NameWalk)
    assert find_changed_parts(sandbox, "def f(): pass", {}, lambda: NameWalk(with_paths=True))
    assert find_changed_parts(sandbox, "__file__ = '§.py'\ndef f(): pass", {}, NameWalk)


def test_content_walk_covers_class_names_but_not_their_code(sandbox):
    def find(script, modules=()):
        return find_changed_parts(
            sandbox, script, dict(modules), lambda: ContentWalk(is_input=True)
        )

    assert not find("class A: n = §\nrow = []; f = A(), row, [row, []][§]")
    assert find("class A§: pass\nf = A§()")
    assert find("from m§ import f", dict.fromkeys(["m0", "m1"], "class f: pass"))
    assert find("A = object(); B = object(); f = [[A, B][§]]") == {"the argument map"}


def test_sentinels_in_a_set_are_sorted_by_name(sandbox):
    main = sandbox.run("A = object(); B = object()")
    assert Walk().sort([main.B, main.A]) == [main.A, main.B]


def test_tokens_are_named_after_first_global(sandbox):
    rules = sandbox.load("rules", "class Kind:\n NONE = object()\n_1 = EMPTY = ALIAS = Kind()")
    main = sandbox.run(
        "from rules import Kind as Other; row = [object(), Other(), type('A', (), {})]"
    )
    walk = Walk()
    walk.add_part("first", rules.EMPTY)
    walk.add_part("row", main.row)
    complete_parts(walk)
    named = {
        "class rules:Kind": get_class_token(rules.Kind),
        "marker rules:EMPTY": markers.get_token(rules.EMPTY),
        "marker rules:Kind.NONE": markers.get_token(rules.Kind.NONE),
        "module rules": rules.__file__,
    }
    unnamed = {
        "class `A`": get_class_token(main.row[2]),
        "marker row 1": markers.get_token(main.row[0]),
        "marker row 2": markers.get_token(main.row[1]),
    }
    assert walk.list_tokens() == tuple(sorted((named | unnamed).items()))
    assert [*filter(is_global_name, named | unnamed)] == [*named]


def test_assert_statement_in_module_of_workers_depends_on_debug_flag(sandbox):
    sandbox.write({"rules": "\ufeffassert 1"})
    walk = Walk()
    walk.add_import("rules")
    complete_parts(walk)
    assert "__debug__" in walk.words


def test_subclass_of_options_is_digested_with_its_own_fields(sandbox):
    script = (
        "from map_reduce.job import Options\nclass A(Options, frozen=True): n: int = §\nf = A()"
    )
    assert find_changed_parts(sandbox, script, {}) == {"A", "the argument map"}


def test_walk_stops_at_installed_class_and_records_environment_object(sandbox):
    sandbox.write(VENDOR, installed=True)
    walk = Walk()
    walk.add_part("values", [__import__("vendor").Model, os.environ])
    assert ([*walk.finish()], walk.words) == (["values"], {"Model", "environ"})
