"""Which imports does every call of a function run? Each Python compiles them differently."""

from __future__ import annotations

import pytest

from map_reduce.util.bytecode import find_leading_imports

CASES = {
    "'text'\n import a.b as c, d\n from e import f, g\n x()\n import late": ["a.b", "d", "e"],
    "import a\n yield lambda: a": ["a"],
    "import a\n try: import b\n except ImportError: pass": ["a"],
    "try:\n  import a\n except ImportError:\n  yield": [],
    "import a\n with x: import b": ["a"],
    "if x: import a": [],
    "if x: return\n import a": [],
    "from . import a": [],
}


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("body", CASES)
def test_only_imports_before_all_other_statements_count(kind, body):
    namespace = {}
    exec(f"{kind} function(x):\n {body}", namespace)
    assert [*find_leading_imports(namespace["function"].__code__)] == CASES[body]
