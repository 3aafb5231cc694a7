"""Which modules are accepted and imported for preloading, without starting a fork server."""

import io
import json
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.errors import ConfigError
from map_reduce.shipping.installed_imports import PYDANTIC_MODULES, PYDANTIC_PLUGIN_LOADER
from map_reduce.workers import preload_setting
from map_reduce.workers.child import preload


@pytest.fixture
def read(monkeypatch):
    """Parses a value of the setting, with a fixed set of imported and installed modules."""
    specs = {}
    for name, origin in [("heavy", "site"), ("pydantic", "site"), ("own", "app"), ("space", "app")]:
        specs[name] = ModuleSpec(name, None, origin=origin)
        specs[name].has_location = name != "space"
    for name, value in {
        "importlib": SimpleNamespace(util=SimpleNamespace(find_spec=specs.get)),
        "sys": SimpleNamespace(modules={"json": json, "script": "script"}),
        "is_user_module": lambda module: module == "script",
        "is_user_file": lambda package, path: path == "app",
    }.items():
        monkeypatch.setattr(preload_setting, name, value)

    def read(value):
        monkeypatch.setenv("MAP_REDUCE_PRELOAD", value)
        return preload_setting.read_named_modules()

    return read


def test_setting_is_split_and_deduplicated_in_order(read):
    assert read("") == read(" , ") == ()
    assert read("json,heavy.a.b space, json") == ("json", "heavy.a.b", "space")
    assert read("pydantic.x") == ("pydantic.x",)
    assert read("pydantic json") == ("pydantic", "json", *sorted(PYDANTIC_MODULES - {"pydantic"}))


def test_setting_rejects_invalid_missing_and_own_modules(read):
    for name, reason in [
        ("a;b", "not a module name"),
        ("heavy.", "not a module name"),
        ("missing.part", "no module 'missing'"),
        ("own.part", "your own modules"),
        ("script.part", "your own modules"),
    ]:
        with pytest.raises(ConfigError, match=f"names '{name}'.*{reason}"):
            read(f"json,{name}")


@pytest.fixture
def python(monkeypatch):
    """A fake import system, in which each import uses 10 bytes."""
    fake = SimpleNamespace(modules={"old": None}, missing={"missing"}, postponed=[])

    def import_module(name):
        fake.modules[name] = mock.Mock()
        if name == "heavy.part":
            fake.modules.update(dependency=None, pandas=None)
        return fake.modules[name]

    util = SimpleNamespace(find_spec=lambda name: None if name in fake.missing else name)
    importlib = SimpleNamespace(util=util, import_module=import_module)
    monkeypatch.setattr(preload, "importlib", importlib)
    monkeypatch.setattr(preload, "sys", fake)
    monkeypatch.setattr(preload, "postpone_packages", fake.postponed.append)
    monkeypatch.setattr(preload, "choose_memory_probe", lambda: lambda: 10 * len(fake.modules))
    return fake


def test_installed_modules_are_imported_and_unlisted_ones_are_postponed(python, monkeypatch):
    assert preload.preload_modules(["missing.a.b", "numpy.random", "heavy.part"]) == 40
    assert [*python.modules] == ["old", "numpy.random", "heavy.part", "dependency", "pandas"]
    assert python.postponed == [{"heavy.part", "dependency"}]
    monkeypatch.setattr(preload, "choose_memory_probe", lambda: iter([9, 4]).__next__)
    assert preload.preload_modules([]) == 0


def test_pydantic_plugin_search_is_cached_only_if_there_are_no_plugins(python, monkeypatch):
    for plugins, searches in [([], 1), (["plugin"], 0)]:
        groups = {"pydantic": plugins}
        monkeypatch.setattr("importlib.metadata.entry_points", lambda group, g=groups: g[group])
        preload.preload_modules([PYDANTIC_PLUGIN_LOADER])
        assert python.modules.pop(PYDANTIC_PLUGIN_LOADER).get_plugins.call_count == searches
    python.missing.add("pydantic.plugin")
    preload.preload_modules([PYDANTIC_PLUGIN_LOADER])
    assert PYDANTIC_PLUGIN_LOADER not in python.modules


def test_each_imported_generator_is_reseeded(python):
    for names in [(), ("numpy.random",), ("torch",), ("numpy.random", "torch")]:
        python.modules = {name: mock.Mock() for name in names}
        preload.reseed_generators()
        for name, module in python.modules.items():
            generator = module.default_generator if name == "torch" else module
            generator.seed.assert_called_once_with()


def test_fork_is_safe_only_if_all_other_threads_are_known(monkeypatch):
    def open_name(path):
        if (name := threads[path.split("/")[-2]]) is None:
            raise FileNotFoundError
        return io.StringIO(f"{name}\n")

    monkeypatch.setattr(preload, "open", open_name, raising=False)
    monkeypatch.setattr(preload, "os", SimpleNamespace(getpid=lambda: 7, listdir=lambda _: threads))
    for others, is_safe in [
        ({}, True),
        ({"8": "jemalloc_bg_thd"}, True),
        ({"8": "jemalloc_bg_thd", "9": "python"}, False),
        ({"8": None}, False),
    ]:
        threads = {"7": "python", **others}
        assert preload.is_fork_safe() == is_safe


def test_fork_that_stops_library_threads_exits_and_is_reaped(monkeypatch):
    monkeypatch.setattr(preload, "os", system := mock.Mock())
    system._exit.side_effect = SystemExit
    system.fork.side_effect = [42, 0]
    preload.stop_library_threads()
    with pytest.raises(SystemExit):
        preload.stop_library_threads()
    call = mock.call
    assert system.mock_calls == [call.fork(), call.waitpid(42, 0), call.fork(), call._exit(0)]
