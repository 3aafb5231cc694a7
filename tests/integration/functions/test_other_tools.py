"""Jobs run inside installed commands and Django's tests, and with mocks and numba."""

import importlib
import os
import re
import sqlite3
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import map_reduce
from map_reduce.errors import MapReduceWarning
from map_reduce.pickling import comparison
from map_reduce.shipping.fresh_import import call_in_new_process
from map_reduce.shipping.script import running_commands


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def run(folder, *arguments):
    path = [folder / "lib", Path(map_reduce.__file__).parent.parent, *filter(None, sys.path)]
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, path))}
    variables["XDG_CACHE_HOME"] = str(folder / "cache")
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=variables,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


SHOP = {
    "lib/shop-1.0.dist-info/METADATA": "Name: shop\nVersion: 1.0\n",
    "lib/shop-1.0.dist-info/RECORD": "shop/__init__.py,,\n",
    "bin/shop": "from shop.cli import main\nmain()\n",
    "lib/shop/__init__.py": "",
    "lib/shop/__main__.py": "from shop.cli import main\nmain()\n",
    "lib/shop/config.py": """
RATE = 1
NAMES = {"a", "b", "c"}
VERBOSE = False
class Options:
    def __init__(self): self.discount = 0
options = Options()
""",
    "lib/shop/prices.py": """
import functools
from shop import config
@functools.cache
def price(n, first_rate=config.RATE):
    open("calls", "a").write("x")
    return n * config.RATE - config.options.discount, first_rate, len(config.NAMES)
""",
    "lib/shop/cli.py": """
import sys
from map_reduce import Options, ServerInterface
from shop import config, prices
def main():
    config.RATE, config.options.discount, config.VERBOSE = map(int, sys.argv[1:])
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        print(*server.map(prices.price, [2], options=Options(cache=True)))
""",
}


@pytest.mark.long
@pytest.mark.parametrize("command", [("bin/shop",), ("-m", "shop")])
def test_workers_see_option_set_by_installed_command(command, tmp_path):
    write(tmp_path, SHOP)
    done = run(tmp_path, *command, "5", "0", "0")
    assert done.stdout == "(10, 1, 3)\n"
    assert "Warning" not in done.stderr


POOL_COMMAND = """
import functools
from map_reduce import ServerInterface
RATE = SUBMITTED = MAPPED = CACHED = INITIALIZED = UNUSED = 1
is_ready = False
def scale(n): return n * RATE
def submitted(n): return n * SUBMITTED
def mapped(n): return n * MAPPED
@functools.cache
def cached(n): return n * CACHED
def initialize(value):
    global INITIALIZED
    INITIALIZED = value
def set_up():
    global is_ready
    is_ready = True
def prepared(n):
    if not is_ready: set_up()
    return n * INITIALIZED
def main():
    global RATE, SUBMITTED, MAPPED, CACHED, INITIALIZED, UNUSED
    RATE = SUBMITTED = MAPPED = CACHED = INITIALIZED = UNUSED = 5
    set_up()
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        with server.pool(1, initialize, (INITIALIZED,)) as pool:
            pool.map(scale, [1, 2])
            pool.apply(cached, [1])
            print(pool.map(prepared, [2]))
        with server.executor() as executor:
            executor.submit(submitted, 1).result()
            list(executor.map(mapped, [1]))
"""


@pytest.mark.long
def test_pool_and_executor_warn_about_constants_that_workers_miss(tmp_path):
    write(tmp_path, SHOP | {"lib/shop/cli.py": POOL_COMMAND})
    done = run(tmp_path, "bin/shop")
    assert done.stdout == "[10]\n"
    missed = re.findall(r"shop\.cli\.(\w+) has a different value", done.stderr)
    assert missed == ["RATE", "CACHED", "SUBMITTED", "MAPPED"]


COMMAND_WITH_HOOKS = """
from map_reduce import Pool
MODULUS = 0
SOURCES = (None,)
UNCHANGED = (1, [2.0, {"a": {3}}])
class Source:
    def __repr__(self): raise RuntimeError("repr")
class Proxy:
    @property
    def __dict__(self): raise RuntimeError("not configured")
    def get(self): return 2
class Initializer:
    __name__ = ["not", "a", "string"]
    def __call__(self): pass
settings = Proxy()
def scale(n): return n * settings.get() if n else (MODULUS, SOURCES, UNCHANGED)
def main():
    global MODULUS, SOURCES, UNCHANGED
    MODULUS, SOURCES, UNCHANGED = 10**5000, (Source(),), (1, [2.0, {"a": {3}}])
    with Pool(1, Initializer()) as pool:
        print(pool.map(scale, [1, 2]))
"""


@pytest.mark.long
def test_search_for_missed_constants_runs_no_user_code(tmp_path):
    write(tmp_path, SHOP | {"lib/shop/cli.py": COMMAND_WITH_HOOKS})
    done = run(tmp_path, "bin/shop")
    assert done.stdout == "[2, 4]\n"
    missed = re.findall(r"shop\.cli\.(\w+) has a different value", done.stderr)
    assert missed == ["MODULUS", "SOURCES"]


@pytest.mark.slow
def test_cache_key_covers_only_options_used_by_function(tmp_path):
    write(tmp_path, SHOP)
    assert run(tmp_path, "bin/shop", "1", "0", "0").stdout == "(2, 1, 3)\n"
    assert run(tmp_path, "bin/shop", "1", "0", "1").stdout == "(2, 1, 3)\n"
    assert (tmp_path / "calls").read_text() == "x"
    assert run(tmp_path, "bin/shop", "5", "0", "0").stdout == "(10, 1, 3)\n"


@pytest.mark.long
@pytest.mark.parametrize("cache", [False, True])
def test_workers_get_state_that_command_changed_in_place(cache, tmp_path):
    program = SHOP["lib/shop/cli.py"].replace("cache=True", f"cache={cache}")
    write(tmp_path, SHOP | {"lib/shop/cli.py": program})
    done = run(tmp_path, "bin/shop", "1", "7", "0")
    assert (done.stdout, done.stderr) == ("(-5, 1, 3)\n", "")


@pytest.mark.long
def test_warning_is_raised_if_workers_miss_state_set_by_cli_tool(tmp_path):
    locked = SHOP["lib/shop/config.py"] + "import threading\noptions.lock = threading.Lock()\n"
    write(tmp_path, SHOP | {"lib/shop/config.py": locked})
    done = run(tmp_path, "bin/shop", "1", "7", "0")
    assert "shop.config.options has a different value in the workers" in done.stderr


@pytest.mark.parametrize(
    ("in_script", "in_worker", "count"),
    [
        (re.compile(r"a|b"), re.compile(r"b|a"), 0),
        (re.compile(r"a|b"), re.compile(r"a|c"), 1),
        ("(?P<word>a|b)", "(?P<word>b|a)", 0),
        ("(?P<word>a|b)", "(?P<word>a|c)", 1),
        ("name|age", "age|name", 1),
    ],
)
def test_regex_built_from_set_triggers_no_warning(
    in_script, in_worker, count, monkeypatch, recwarn
):
    monkeypatch.setitem(globals(), "PATTERN", in_worker)
    digest = comparison.digest_variable(in_script, "")
    comparison._compare({("PATTERN",): digest}, sys.modules[__name__])
    assert len(recwarn) == count


@pytest.mark.long
def test_extra_state_is_sent_with_option_and_affects_cache_key(tmp_path):
    write(tmp_path, SHOP)
    assert run(tmp_path, "bin/shop", "5", "7", "0").stdout == "(3, 1, 3)\n"
    assert run(tmp_path, "bin/shop", "5", "0", "0").stdout == "(10, 1, 3)\n"


LOADING = """
import collections, random, sqlite3, time
from map_reduce.shipping.script import running_commands
RATE = 1
is_loaded = False
table = {empty}
STARTED, GENERATOR, RULES = time.time(), random.Random(), [{{*"abcdef"}}, lambda: "text"]
def load():
    global is_loaded, table
    {fill}
    is_loaded = True
def price():
    is_loaded or load()
    return RATE, table, STARTED, GENERATOR, RULES
def main():
    global RATE
    RATE = 5
    load()
    print(*sorted(name for _, name in running_commands()[0].find_changes(["price"])))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("empty", "fill", "sent"),
    [
        ("set()", "table.add('a')", "RATE is_loaded table"),
        ("collections.deque()", "table.append('a')", "RATE is_loaded table"),
        ("{}", "table['db'] = sqlite3.connect(':memory:')", "RATE"),
        ("None", "if table is None: table = [1]", "RATE"),
    ],
)
def test_is_loaded_flag_is_not_sent_without_the_data_it_describes(empty, fill, sent, tmp_path):
    write(tmp_path, SHOP | {"lib/shop/cli.py": LOADING.format(empty=empty, fill=fill)})
    assert run(tmp_path, "bin/shop").stdout.strip() == sent


TABLE = SHOP | {
    "lib/shop/prices.py": """
RATES = {"eur": 1}
def price(n):
    open("calls", "a").write("x")
    return n * RATES["eur"]
""",
    "lib/shop/cli.py": """
import sys, warnings
from map_reduce import Options, ServerInterface
from shop import prices
def main():
    for address in sys.argv[1:]:
        with ServerInterface(address, slots=1, quiet=True) as server:
            for rate in (5, 1, 7) if address == "inline" else (1, 5):
                prices.RATES["eur"] = rate
                with warnings.catch_warnings(record=True) as caught:
                    warnings.simplefilter("always")
                    [price] = server.map(prices.price, [2], options=Options(cache=True))
                print(price, any("RATES has a different" in str(one.message) for one in caught))
""",
}


@pytest.mark.slow
def test_mutating_a_table_in_place_invalidates_cache(tmp_path):
    write(tmp_path, TABLE)
    lines = run(tmp_path, "bin/shop", "inline", "embedded").stdout.splitlines()
    assert lines == ["10 False", "2 False", "14 False", "2 False", "10 False"]
    # The run on workers was served from the cache, and made no further calls.
    assert (tmp_path / "calls").read_text() == "xxx"


PAID = TABLE | {
    "lib/shop/cli.py": """
import re, sys
from map_reduce import Cache, Options, ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.client.cache.last_run import FeedRun
from msgspec.structs import replace
from shop import prices
def call(server, rate, version, **cache):
    prices.RATES["eur"] = rate
    options = Options(cache=Cache(**cache))
    try:
        print(*server.map(prices.price, [2], retry=1, version=version, options=options))
    except ConfigError as error:
        print("stopped" if "changes shop.prices.RATES" in str(error) else error)
        return re.findall('take_over="([0-9a-f]+)"', str(error))
def main():
    version = sys.argv[1] or None
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        # Store the result and the record that 0.11.0 stored, whatever the rate was.
        describe = FeedRun.of
        FeedRun.of = lambda *arguments: replace(describe(*arguments), has_command_state=False)
        call(server, 1, version)
        FeedRun.of = describe
        if codes := call(server, 5, version):
            call(server, 5, version, take_over=codes[0])
        else:
            call(server, 1, version)
        call(server, 5, version)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "lines", "calls"), [("", "2 stopped 10 10", "xx"), ("1", "2 stopped 2 2", "x")]
)
def test_calls_that_missed_command_state_need_a_decision(version, lines, calls, tmp_path):
    write(tmp_path, PAID)
    assert run(tmp_path, "bin/shop", version).stdout.split() == lines.split()
    assert (tmp_path / "calls").read_text() == calls


@pytest.mark.long
def test_module_unimportable_in_new_process_triggers_warning():
    with pytest.warns(MapReduceWarning, match="variables of absent.*No module named 'absent'"):
        assert call_in_new_process(partial(importlib.import_module, "absent"), "absent") is None


def test_tool_running_user_code_is_not_treated_as_installed_command():
    assert running_commands() == []


MOCKS = {
    "billing.py": """
import textwrap
def charge(): return "real"
class Bank:
    def pay(self): return "real"
def use(_): return charge(), Bank().pay(), textwrap.indent("real", "")
def read(_): return open(__file__).read(7).strip()
""",
    "job.py": """
from unittest.mock import mock_open, patch
from map_reduce import ServerInterface
import billing

with ServerInterface("embedded", slots=1, quiet=True) as server:
    with (
        patch("billing.charge", autospec=True, return_value=1),
        patch("billing.Bank.pay", autospec=True, return_value=2),
        patch("textwrap.indent", autospec=True, return_value=3),
    ):
        print(*server.map(billing.use, [0]))
    with patch("builtins.open", wraps=open):
        print(*server.map(billing.read, [0]))
    with patch("builtins.open", mock_open(read_data="text")):
        print(*server.map(billing.use, [0]))
        try:
            server.read([0]).map(billing.read, default=None).collect()
        except NameError as error:
            print("builtins.open is a mock" in str(error))
""",
}


@pytest.mark.long
def test_mock_is_used_by_workers_or_is_an_error_when_called(tmp_path):
    write(tmp_path, MOCKS)
    done = run(tmp_path, "job.py")
    real = "('real', 'real', 'real')"
    assert done.stdout.splitlines() == ["(1, 2, 3)", "import", real, "True"]
    assert not done.stderr


ASSIGNMENTS = {
    "lib/vendor-1.0.dist-info/METADATA": "Name: vendor\nVersion: 1.0\n",
    "lib/vendor-1.0.dist-info/RECORD": "vendor.py,,\n",
    "lib/vendor.py": "database = client = model = None",
    "job.py": """
import sqlite3, vendor
from map_reduce import ServerInterface
class Client:
    def __init__(self): self.database = sqlite3.connect(":memory:")
class Model:
    def __reduce__(self): return int, ("unloadable",)
vendor.database, vendor.client, vendor.model = sqlite3.connect(":memory:"), Client(), Model()
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.map(lambda _: vendor.__name__, [0]))
    for name in ("database", "client", "model"):
        try:
            print(*server.map(lambda name: bool(getattr(vendor, name)), [name], default="skipped"))
        except NameError as error:
            print(f"vendor.{name} could not be sent" in str(error))
""",
}


@pytest.mark.long
def test_unsent_assignment_to_installed_module_is_an_error_when_used(tmp_path):
    write(tmp_path, ASSIGNMENTS)
    done = run(tmp_path, "job.py")
    assert done.stdout.split() == ["vendor", "True", "True", "True"]
    assert "MapReduceWarning" not in done.stderr


NUMBA = {
    "kernels.py": """
import numba
SCALE = 1
@numba.njit(cache=True)
def double(n): return 2 * n
@numba.njit(cache=True)
def scale(n): return SCALE * n
def use(n):
    return double(n), scale(n), len(double.stats.cache_misses), len(scale.stats.cache_misses)
""",
    "job.py": """
from map_reduce import ServerInterface
import kernels

kernels.use(3)
kernels.SCALE = 10
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.map(kernels.use, [3]), *server.map(kernels.use, [3]))
""",
}


@pytest.mark.slow
def test_numba_cache_does_not_return_stale_globals(tmp_path):
    pytest.importorskip("numba")
    write(tmp_path, NUMBA)
    assert run(tmp_path, "job.py").stdout == "(6, 30, 0, 1) (6, 30, 0, 0)\n"


DJANGO = {
    "manage.py": """
import os, sys
os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
from django.core.management import execute_from_command_line
execute_from_command_line(sys.argv)
""",
    "site_settings.py": """
SECRET_KEY, INSTALLED_APPS = "x", ["books"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
REAL = {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.db"}
DATABASES = {"default": {**REAL, "TEST": {"NAME": "test.db"}}, "memory": {**REAL}}
""",
    "books/__init__.py": "",
    "books/models.py": "from django.db import models\nclass Book(models.Model): pass\n",
    "books/jobs.py": """
from django.conf import settings
from django.utils import timezone, translation
from .models import Book
def add(alias):
    return Book.objects.using(alias).create().pk
def describe(_):
    with timezone.override(None):
        default = timezone.get_current_timezone_name()
    zone = timezone.get_current_timezone_name()
    return settings.EMAIL_BACKEND, translation.gettext("Monday"), zone, default
""",
    "books/tests.py": """
import pickle
from django import test
from django.conf import settings
from django.utils import timezone, translation
from map_reduce import ServerInterface
from map_reduce.pickling.django_settings import capture_changes
from .jobs import add, describe
from .models import Book

server = ServerInterface("embedded", slots=1, quiet=True)

def assert_refused(case, alias, reason):
    with case.assertRaisesRegex(Exception, f'{reason}.*"inline"'):
        list(server.map(add, [alias]))

class Committing(test.TransactionTestCase):
    databases = "__all__"
    def test_file(self):
        assert list(server.map(add, ["default"])) == [Book.objects.get().pk]
    def test_memory(self):
        assert_refused(self, "memory", "in the memory")

class RolledBack(test.TestCase):
    def test_transaction(self):
        assert_refused(self, "default", "in a transaction")

class Simple(test.SimpleTestCase):
    def test_forbidden(self):
        assert_refused(self, "default", "does not allow")
        with server.executor() as executor, self.assertRaisesRegex(Exception, "does not allow"):
            executor.submit(add, "default").result()
    def test_settings(self):
        with translation.override("de"), timezone.override("Asia/Tokyo"):
            expected = describe(0)
            assert expected[1:3] == ("Montag", "Asia/Tokyo") and "locmem" in expected[0]
            assert list(server.map(describe, [0], concurrency=2)) == [expected]
            assert server.read([0]).map(describe).collect() == [expected]
    def test_secrets(self):
        settings.API_TOKEN, settings.MAIL = "hunter2", {"PASSWORD": "hunter2"}
        settings.BROKER = "redis://ann:hunter2@host/"  # pragma: allowlist secret
        settings.DATABASES["default"]["PASSWORD"] = "hunter2"
        sent = pickle.dumps(capture_changes(pickle.dumps, private=False))
        assert b"hunter2" not in sent and b"locmem" in sent and b"test.db" in sent
        assert b"hunter2" in pickle.dumps(capture_changes(pickle.dumps, private=True))
""",
}


@pytest.mark.slow
def test_workers_of_a_django_test_never_use_the_real_database(tmp_path):
    pytest.importorskip("django")
    write(tmp_path, DJANGO)
    real = sqlite3.connect(tmp_path / "real.db", isolation_level=None)
    real.execute("create table books_book (id integer primary key autoincrement)")
    assert "Ran 6 tests" in run(tmp_path, "manage.py", "test", "--noinput").stderr
    assert real.execute("select * from books_book").fetchall() == []
    real.close()


UNSENT_SETTINGS = {
    "site_settings.py": "STORE = MODEL = 'default'",
    "rates.py": """
from django.conf import settings
from django.utils import timezone
def use(name):
    return str(timezone.get_current_timezone() if name == "zone" else getattr(settings, name))
""",
    "job.py": """
import datetime, os, sqlite3, sys
import django, django.conf, django.utils.timezone
from map_reduce import ServerInterface
import rates
class Model:
    def __reduce__(self): return int, ("unloadable",)
class Zone(datetime.tzinfo):
    def __init__(self): self.rules = sqlite3.connect(":memory:")
def configure():
    values = {"RATE": 5, "STORE": [sqlite3.connect(":memory:")], "MODEL": Model()}
    values["LOGGING"] = {"version": 1, "store": sqlite3.connect(":memory:")}
    if sys.argv[1] == "configure":
        django.conf.settings.configure(**values)
    else:
        os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
        for name, value in values.items():
            setattr(django.conf.settings, name, value)
    django.setup()
    django.utils.timezone.activate(Zone())
configure()
with ServerInterface("embedded", slots=1, quiet=True) as server:
    for name in ("RATE", "STORE", "MODEL", "zone"):
        try:
            print(*server.map(rates.use, [name], default="skipped"))
        except NameError as error:
            print(f"{name} could not be sent" in str(error))
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["configure", "assign"])
def test_unsent_django_setting_is_an_error_when_used(way, tmp_path):
    pytest.importorskip("django")
    write(tmp_path, UNSENT_SETTINGS)
    done = run(tmp_path, "job.py", way)
    assert done.stdout.split() == ["5", "True", "True", "True"]
    assert "MapReduceWarning" not in done.stderr


ASSIGNED = {
    "site_settings.py": "RATE = 1",
    "rates.py": "from django.conf import settings\ndef in_module(): return settings.RATE",
    "job.py": """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
from django.conf import settings
from map_reduce.fingerprints import process, walk
import rates

def in_script(): return settings.RATE
def in_both(): return settings.RATE + rates.in_module()

settings.RATE = 2
for function in (in_script, rates.in_module, in_both):
    parts = walk.Walk()
    parts.add_part("map", function)
    parts.finish()
    process.add_patches(parts)
    print("`django.RATE`" in parts.finish())
""",
}


@pytest.mark.long
def test_django_setting_assigned_by_script_does_not_change_cache_key(tmp_path):
    pytest.importorskip("django")
    write(tmp_path, ASSIGNED)
    assert run(tmp_path, "job.py").stdout.split() == ["False", "True", "True"]


IN_PLACE = {
    "site_settings.py": "RATES = {'eur': 1}\nRATES['usd'] = 2\nprint('read')",
    "rates.py": """
from django.conf import settings
def convert(n): return n * settings.RATES["eur"], settings.LANGUAGES, settings.DATABASES
""",
    "job.py": """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
from django.conf import settings
from django.db import connections
from map_reduce import Cache
from map_reduce.fingerprints import fingerprint_code
import rates

connections.all()
for rate in (1, 5, 7, 1):
    settings.RATES["eur"] = rate
    parts = fingerprint_code({"map": rates.convert}, Cache()).parts
    print([part.hex() for name, part in parts.items() if name.startswith("`django.")])
""",
}


@pytest.mark.long
def test_django_setting_affects_cache_key_only_while_changed(tmp_path):
    pytest.importorskip("django")
    write(tmp_path, IN_PLACE)
    done = run(tmp_path, "job.py")
    _, first, five, seven, last = done.stdout.splitlines()
    assert first == last == "[]"
    assert len({first, five, seven}) == 3
    assert not done.stderr
