"""Bytecode analysis gives the same results on every Python version."""

import sys

import pytest

from map_reduce.analysis import bytecode
from map_reduce.analysis.bytecode import ImportStatement, NameUse

MANY_NAMES = "".join(f"name_{n} = {n}.5\n" for n in range(300))
"""Source with so many names that later instructions need EXTENDED_ARG."""


def module(text):
    return compile(text, "<script>", "exec")


def function(text):
    namespace = {}
    exec(text, namespace)
    return namespace["f"].__code__


@pytest.mark.parametrize("before", ["", MANY_NAMES], ids=["short", "long"])
def test_imports_are_found(before):
    text = "import json\nimport a.b as c\nfrom ..d import e, f\nfrom . import g\nfrom h import *"
    assert bytecode.find_imports(module(before + text)) == (
        ImportStatement(0, "json", ()),
        ImportStatement(0, "a.b", ()),
        ImportStatement(2, "d", ("e", "f")),
        ImportStatement(1, "", ("g",)),
        ImportStatement(0, "h", ("*",)),
    )


@pytest.mark.skipif(sys.version_info < (3, 15), reason="Python has no lazy imports")
def test_lazy_imports_are_found():
    found = bytecode.find_imports(module("lazy import a.b\nlazy from c import d"))
    assert found == (ImportStatement(0, "a.b", ()), ImportStatement(0, "c", ("d",)))


def test_variables_bound_by_imports_are_found():
    code = function("def f(): import a.b, c.d.e as g; from h.i import j, k as m; from . import n")
    assert dict(bytecode.find_imported_variables(code)) == {
        "a": ("a",),
        "g": ("c", "d", "e"),
        "j": ("h.i", "j"),
        "m": ("h.i", "k"),
    }


@pytest.mark.parametrize("before", ["", MANY_NAMES], ids=["short", "long"])
@pytest.mark.parametrize(
    ("text", "use"),
    [
        ("a.b()", NameUse.READS),
        ("a.b = None", NameUse.SETS),
        ("a.b += 1", NameUse.SETS),
        ("a.b[''] = -1", NameUse.CHANGES_ITEM),
        ("a.b[c][0] += 1", NameUse.CHANGES_ITEM),
        ("c[0] = a.b[0]", NameUse.READS),
        ("setattr(a.b, c, 1)", NameUse.SETS_BY_NAME),
        ("a.b.__dict__.update(c)", NameUse.SETS_BY_NAME),
        ("c = a.b", NameUse.ALIASES),
    ],
)
def test_dotted_name_usage_is_classified(before, text, use):
    found = bytecode.find_dotted_names(module(before + text))
    uses = {its_use for path, its_use in found if path == ("a", "b")}
    assert uses | {NameUse.READS} == {use, NameUse.READS}
    assert use in uses


def test_globals_are_found_in_nested_code_objects():
    code = function("def f(x):\n global a\n a = x.attribute\n return lambda y: [b for _ in y]")
    assert [*bytecode.global_names(code)] == ["a", "b"]


@pytest.mark.parametrize(
    ("body", "is_used"),
    [("value, key", True), ("lambda: key", True), ("value.key, 'key'", False)],
)
def test_argument_usage_is_detected(body, is_used):
    code = function(f"def f(key, value): return {body}")
    assert bytecode.uses_argument(code, "key") == is_used
