"""Captures and applies the state of a fake Django, because the real one cannot be reset."""

import os
import pathlib
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from map_reduce.fingerprints import process
from map_reduce.fingerprints.walk import Walk
from map_reduce.pickling import django_settings, process_settings
from map_reduce.pickling.django_settings import Changes
from map_reduce.pickling.option_values import decode_options
from map_reduce.pickling.unsent import UnsentValueError

SETTINGS = """
SIZE = FLAG = 1
HOSTS = ['a']; ORDER = {'a': 1, 'b': 2}; LIVE = {'client': [object()]}; DATABASES = {}
"""
SQLITE = "django.db.backends.sqlite3"


class Overrides(SimpleNamespace):
    def __getattr__(self, name):
        return getattr(self.default_settings, name)


class Settings(SimpleNamespace):
    def __getattr__(self, name):
        return getattr(self._wrapped, name)

    def configure(self, **values):
        self._wrapped = Overrides(default_settings=self._wrapped, **values)


class Local(threading.local):
    def __getattr__(self, name):
        raise AttributeError(name)


class Locale:
    """Replaces Django's modules for time zones and for translations."""

    def __init__(self):
        self._active = Local()

    def activate(self, value):
        self._active.value = value

    def deactivate_all(self):
        self._active.value = None

    def get_language(self):
        return getattr(self._active, "value", "en-us")

    def get_default_timezone(self):
        return "UTC"

    def translation(self, code):
        return code


@pytest.fixture
def django(sandbox, monkeypatch):
    class Connection(SimpleNamespace):
        def connect(self):
            self.connected = dict(self.settings_dict)

        ensure_connection = connect

    defaults = SimpleNamespace(LANGUAGE_CODE="en-US", TIME_ZONE="UTC", SIZE=0)
    module = sandbox.load("site_settings", SETTINGS)
    holder = SimpleNamespace(**vars(defaults) | vars(module), SETTINGS_MODULE="site_settings")
    fake = SimpleNamespace(
        holder=holder,
        settings=Settings(_wrapped=holder, configured=True),
        apps=SimpleNamespace(ready=False),
        connections=SimpleNamespace(_connections=SimpleNamespace()),
        BaseDatabaseWrapper=Connection,
        _TestState=SimpleNamespace(),
        zones=Locale(),
        languages=Locale(),
        setup=lambda: setattr(fake.apps, "ready", True),
    )
    names = "", ".conf", ".apps", ".db", ".db.backends.base.base", ".test.utils"
    modules = dict.fromkeys(names, fake) | {
        ".conf.global_settings": defaults,
        ".utils.timezone": fake.zones,
        ".utils.translation.trans_real": fake.languages,
    }
    for name, replacement in modules.items():
        monkeypatch.setitem(sys.modules, f"django{name}", replacement)
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    return fake


def capture(*, private=False):
    return django_settings.capture_changes(pickle.dumps, private=private)


def test_setup_has_innermost_overrides_and_sends_user_apps(django, sandbox):
    django.settings.configure(A=1, B=1, lower=1)
    django.settings.configure(A=2)
    assert process_settings.capture_settings()["django"] == (
        "site_settings",
        {"A": 2, "B": 1},
        False,
    )
    app, models = sandbox.load("shop", ""), sandbox.load("shop_models", "")
    pairs = (app, models), (app, None), (os, None)
    django.apps.get_app_configs = lambda: [
        SimpleNamespace(module=module, models_module=inner) for module, inner in pairs
    ]
    django.setup()
    sent = []
    assert django_settings.capture_setup(sent.extend)[2]
    assert sent == [models, app]
    django.settings.configured = False
    assert django_settings.capture_setup(None) is None


def test_secrets_and_containers_are_sent_only_to_private_workers(django):
    assigned = {"FLAG": True, "NEW": None, "TIME_ZONE": "CET"}
    secrets = {
        "SECRET_KEY": "x",
        "CACHES": [{"PASSWORD": "x"}],
        "URLS": ("pg://me:pw@localhost",),  # pragma: allowlist secret
    }
    vars(django.holder).update(assigned | secrets, HOSTS=["a"], lower=[], HIDDEN=[])
    django.holder.ORDER["c"] = None, pathlib.PurePath("c")
    django.holder.DATABASES["default"] = {}
    django.settings.configure(HIDDEN=1)
    assert decode_options(capture().settings) == assigned
    assert capture()[1:] == ({}, {}, {})
    containers = {"HOSTS", "ORDER", "DATABASES"}
    assert capture(private=True).settings.keys() == {*assigned, *secrets, *containers}


def test_only_non_default_locale_is_captured(django):
    django.zones.activate("UTC")
    assert capture().active == {}
    django.zones.activate("CET")
    django.languages.activate("de")
    assert capture().active == {"language": "de", "time zone": "CET"}


def test_unreachable_test_databases_have_a_reason(django):
    django._TestState.saved_data = None
    address = {"ENGINE": "pg", "NAME": ":memory:", "HOST": "h", "PORT": "1", "USER": ""}
    django.holder.DATABASES = {
        "server": address | {"PORT": 1, "USER": None, "PASSWORD": "x"},
        "file": {"ENGINE": SQLITE, "NAME": "db"},
        "memory": {"ENGINE": SQLITE, "NAME": ":memory:"},
        "uri": {"ENGINE": "gis.spatialite", "NAME": "file:a?mode=memory"},
        "atomic": {},
        "blocked": {},
    }
    connections = django.connections._connections
    connections.atomic = SimpleNamespace(in_atomic_block=True)
    connections.blocked = SimpleNamespace(connect=type("_DatabaseFailure", (), {})())
    changes = capture()
    assert changes.test_databases["server"] == address
    words = {"memory": "memory", "uri": "memory", "atomic": "transaction", "blocked": "not allow"}
    assert changes.unreachable.keys() == words.keys()
    assert all(word in changes.unreachable[alias] for alias, word in words.items())
    django.BaseDatabaseWrapper.ensure_connection.__name__ = "_blocking_wrapper"
    assert "not allow" in capture().unreachable["server"]


def test_worker_applies_changes_and_then_overrides(django):
    changes = Changes({"FLAG": True, "SIZE": 2, "NEW": 3, "HOSTS": pickle.dumps(["a"])}, {}, {}, {})
    setup = "site_settings", {"SIZE": 4}, True
    connect = django.BaseDatabaseWrapper.connect
    process_settings.prepare_django({"django": setup, "django_changes": changes})
    settings = django.settings
    assert repr((settings.FLAG, settings.SIZE, settings.NEW)) == "(True, 4, 3)"
    assert settings.HOSTS is django.holder.HOSTS
    assert (os.environ["DJANGO_SETTINGS_MODULE"], django.apps.ready) == ("site_settings", True)
    assert django.BaseDatabaseWrapper.connect is connect
    django_settings.set_up(("other", {}, False), None, django)
    assert os.environ["DJANGO_SETTINGS_MODULE"] == "site_settings"


def test_worker_without_settings_module_is_configured_with_values(django):
    django_settings.set_up(("", {"SIZE": pickle.dumps([5])}, False), None, django)
    assert (django.settings.SIZE, django.apps.ready) == ([5], False)


def test_worker_connects_to_test_database_or_fails(django, tmp_path):
    names = {"ok": __file__, "uri": "file:db", "missing": str(tmp_path / "db"), "busy": __file__}
    databases = {alias: {"ENGINE": SQLITE, "NAME": name} for alias, name in names.items()}
    databases["server"] = {"ENGINE": "pg", "NAME": "test"}
    django_settings.set_up(("", {}, False), Changes({}, {}, databases, {"busy": "locked"}), django)

    def connect(alias, engine=SQLITE):
        own = {"ENGINE": engine, "NAME": "live", "PASSWORD": "x"}
        connection = django.BaseDatabaseWrapper(alias=alias, settings_dict=own)
        connection.connect()
        return connection.connected

    for alias in ("ok", "uri", "server"):
        assert connect(alias, databases[alias]["ENGINE"]) == databases[alias] | {"PASSWORD": "x"}
    reasons = {"missing": "its file", "busy": "locked", "server": "engine", "other": "no such"}
    for alias, reason in reasons.items():
        with pytest.raises(UnsentValueError, match=f"'{alias}'.*{reason}"):
            connect(alias)


@pytest.mark.parametrize("language", ["de", None])
def test_threads_of_worker_inherit_locale_until_they_deactivate_it(django, language):
    def read():
        return django.zones._active.value, django.languages._active.value

    active = {"time zone": "CET", "language": pickle.dumps(language)}
    django_settings.set_up(("", {}, False), Changes({}, active, {}, {}), django)
    del django.zones._active.value, django.languages._active.value
    assert read() == ("UTC", "en-US")
    assert not hasattr(django.zones._active, "other")
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(read).result() == ("CET", language)


def test_cache_key_has_the_changed_settings_that_code_names(django, sandbox, monkeypatch):
    def list_parts(script, *packages):
        walk = Walk()
        walk.add_roles({"map": sandbox.run(script).f})
        walk.packages.update(packages)
        process.add_patches(walk)
        return {name[8:-1] for name in walk.finish() if name.startswith("`django.")}

    imported = {"HOSTS": ["a"], "ORDER": {"b": 2, "a": 1}}
    monkeypatch.setattr(process, "_read_django_containers", lambda _: imported)
    monkeypatch.setattr(process.monkeypatches, "find_script_changes", list)
    monkeypatch.setattr(Settings, "__reduce_ex__", lambda *_: (int, ()), raising=False)
    django.holder.SIZE = django.holder.FLAG = 2
    django.zones.activate("CET")
    assert list_parts("def f(s): s.SIZE, s.HOSTS, s.ORDER, s.DATABASES") == {"SIZE", "ORDER"}
    assert list_parts("def f(s, name='SIZE'): getattr(s, name)") == {"SIZE"}
    assert list_parts("f = len", "django.utils.formats") == {"time zone"}
    script = "from django import settings\ndef f(): settings.SIZE, settings.FLAG, lambda s: s.FLAG"
    assert list_parts(script) == {"FLAG"}
