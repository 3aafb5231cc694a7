"""A pool sends a large global once, and calls see the same values as with separate copies."""

import sys
import types
from collections import Counter, defaultdict

import numpy as np
import pytest

from map_reduce.client.executors.pool import check_standard_arguments
from map_reduce.client.executors.pool_pickling import PoolCallSerializer
from map_reduce.job import Options

pytestmark = pytest.mark.long

MIB = 1 << 20
TEXT = "x" * MIB


@pytest.fixture
def script(monkeypatch):
    """An empty ``__main__`` module."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    return main


def define(script, **expressions):
    """Define a function in the script for each expression."""
    for name, expression in expressions.items():
        exec(f"def {name}(): return {expression}", vars(script))


def pack_calls(server, *functions):
    """Return what a pool sends to the nodes for a call of each function."""
    arguments = check_standard_arguments(1, None, (), None)
    packer = PoolCallSerializer(server._loops().session, Options(), arguments)
    return [packer.pack((function, (), {}))[1] for function in functions]


@pytest.mark.long
@pytest.mark.parametrize(
    "create",
    [
        lambda: np.ones(MIB),
        lambda: [np.full(MIB // 8, number) for number in range(20)],
        lambda: {f"key{number}": [number] for number in range(100_000)},
        lambda: defaultdict(list, words=[Counter([TEXT])]),
        lambda: bytes(MIB),
    ],
    ids=["array", "many arrays", "dict", "collections", "bytes"],
)
def test_second_function_does_not_send_large_global_again(server, script, create):
    script.data = script.alias = create()
    define(script, first="len(data)", second="data, alias")
    first, second = pack_calls(server, script.first, script.second)
    assert sum(len(file.data) for file in first.shared) >= MIB
    assert sum(len(file.data) for file in {*second.shared} - {*first.shared}) < MIB // 8


def test_secret_in_large_global_is_reported_to_workers(server, script, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", "k3y-0f-the-service-1234")
    monkeypatch.setattr(type(server._loops().session), "is_private", False)
    script.data = [TEXT, "k3y-0f-the-service-1234"]
    define(script, read="data")
    [needs] = pack_calls(server, script.read)
    assert "SERVICE_API_KEY" in dict(needs.shared[0].secrets)


@pytest.mark.parametrize(
    ("setup", "expression"),
    [
        ("data = other = [text]", "data is other"),
        ("data = [text, []]; other = data[1]", "data[1] is other"),
        ("data = [text]; other = {1: data}", "data is other[1]"),
        ("data = [text, []]; other = [text * 2, data[1]]", "data[1] is other[1]"),
        ("other = 'a marker'; data = {other: text}", "next(iter(data)) is other"),
        ("data = [text]; data.append(data)", "data[1] is data"),
        ("data = [text]; other = [text[1:] + 'x']", "data == other and data is not other"),
    ],
)
def test_references_to_large_global_keep_their_identity(server, script, setup, expression):
    script.text = TEXT
    exec(setup, vars(script))
    define(script, check=expression)
    with server.pool(1) as pool:
        assert pool.apply(script.check)


@pytest.mark.long
def test_object_shared_by_large_global_and_module_keeps_its_identity(
    server, script, tmp_path, monkeypatch
):
    (tmp_path / "pool_rows.py").write_text("row = []")
    monkeypatch.syspath_prepend(tmp_path)
    exec("import pool_rows", vars(script))
    script.data = [TEXT, script.pool_rows.row]
    define(script, check="data[1] is pool_rows.row")
    try:
        with server.pool(1) as pool:
            assert pool.apply(script.check)
    finally:
        del sys.modules["pool_rows"]


LARGE_VALUES = pytest.mark.parametrize(
    "create", [lambda: np.zeros(MIB // 8), lambda: [0, TEXT]], ids=["array", "list"]
)


@pytest.mark.long
@LARGE_VALUES
@pytest.mark.parametrize(("tasks_max", "expected"), [(None, [0, 0, 0]), (1, [0, 1, 0])])
def test_changed_global_is_visible_only_to_new_workers(server, script, create, tasks_max, expected):
    script.data = data = create()
    define(script, first="data[0]", second="data[0]")
    with server.pool(1, maxtasksperchild=tasks_max) as pool:
        seen = [pool.apply(script.first)]
        data[0] = 1
        script.data = None
        seen += pool.apply(script.second), pool.apply(script.first)
    assert seen == expected


@pytest.mark.long
@LARGE_VALUES
def test_write_to_large_global_does_not_affect_its_separate_copy(server, script, create):
    script.data = script.alias = create()
    define(script, write="data.__setitem__(0, 1)", read="data[0], alias[0]")
    with server.pool(1) as pool:
        pool.apply(script.write)
        assert pool.apply(script.read) == (1, 0)
