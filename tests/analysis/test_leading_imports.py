"""Tests the detection of imports and globals that a function uses on every call."""

from __future__ import annotations

import pytest

from map_reduce.analysis.bytecode import find_leading_globals, find_leading_imports

CASES = {
    "'text'\n import a.b as c, d\n from e import f, g\n x()\n import late": ["a.b", "d", "e"],
    "import a\n yield lambda: a": ["a"],
    "import a\n try: import b\n except ImportError: pass": ["a"],
    "try:\n  import a\n except ImportError:\n  yield": [],
    "import a\n with x: import b": ["a"],
    "if x: import a": [],
    "if x: return\n import a": [],
    "from . import a\n import b": [],
}


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("body", CASES)
def test_only_imports_before_all_other_statements_are_found(kind, body):
    namespace = {}
    exec(f"{kind} function(x):\n {body}", namespace)
    assert [*find_leading_imports(namespace["function"].__code__)] == CASES[body]


GLOBALS = {
    "return a.b.c(d, e=f(1)).g": "a.b.c() d f()",
    "x(a); x.y(b, 1); c(d)": "a b c() d",
    "a(*x, **x); b(c, d())": "a() b() c d()",
    "[a, b][x](1); (c, x)[1]()": "a b c",
    "x = a; x()": "a",
    "return a(b if x else c)": "a",
    "a() or b()": "a()",
    "for y in a(): b()": "a()",
    "a()\n try: b()\n except NameError: c()": "a()",
    "with a(): b()": "a()",
    "yield a\n b()": "a",
    "return lambda: a()": "",
}


@pytest.mark.parametrize("body", GLOBALS)
def test_only_globals_used_before_first_branch_are_found(body):
    namespace = {}
    exec(f"def function(x):\n {body}", namespace)
    found = find_leading_globals(namespace["function"].__code__)
    assert [".".join(path) + "()" * is_called for path, is_called in found] == GLOBALS[body].split()
