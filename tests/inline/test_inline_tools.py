"""Debuggers, profilers and test tools treat inline calls like calls in a plain loop."""

from __future__ import annotations

import bdb
import cProfile
import datetime
import inspect
import io
import logging
import os
import pdb  # noqa: T100
import pstats
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from map_adapters import WAYS, Way, each_way
from waiting import take_time

from map_reduce import Retry, ServerInterface
from map_reduce.errors import UserCodeError


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface("inline", quiet=True) as server:
        yield server


def make_debugger(commands: str) -> tuple[pdb.Pdb, io.StringIO]:
    shown = io.StringIO()
    return pdb.Pdb(stdin=io.StringIO(commands), stdout=shown, nosigint=True, readrc=False), shown


def stop_and_double(number: int) -> int:
    doubled = 2 * number
    breakpoint()  # noqa: T100
    return doubled


def invert(number: int) -> float:
    label = f"item {number}"
    return len(label) / number


@pytest.fixture
def own_tracer() -> Iterator[None]:
    """Restore the trace function afterwards, because a debugger removes the coverage tracer."""
    before = sys.gettrace()
    yield
    sys.settrace(before)


@each_way
def test_mock_records_each_call_once_in_calling_thread(server: ServerInterface, way: Way) -> None:
    threads = set()
    function = mock.Mock(side_effect=lambda n: threads.add(threading.current_thread()) or -n)
    assert way(server, function, [1, 2, 3]) == [-1, -2, -3]
    assert function.call_args_list == [mock.call(1), mock.call(2), mock.call(3)]
    assert threads == {threading.current_thread()}


@each_way
@pytest.mark.usefixtures("own_tracer")
def test_breakpoint_stops_in_the_function(server: ServerInterface, way: Way) -> None:
    debugger, shown = make_debugger("p doubled\ncontinue\n")
    with mock.patch("sys.breakpointhook", debugger.set_trace):
        assert way(server, stop_and_double, [21]) == [42]
    assert "(Pdb) 42" in shown.getvalue()


@each_way
@pytest.mark.usefixtures("own_tracer")
def test_quitting_debugger_aborts_run(server: ServerInterface, way: Way) -> None:
    debugger, _ = make_debugger("quit\n")
    with mock.patch("sys.breakpointhook", debugger.set_trace), pytest.raises(bdb.BdbQuit) as caught:
        way(server, stop_and_double, [1, 2])
    assert not isinstance(caught.value, UserCodeError)


@each_way
def test_post_mortem_starts_in_raising_frame(server: ServerInterface, way: Way) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        way(server, invert, [1, 0])
    debugger, shown = make_debugger("p label\ncontinue\n")
    debugger.reset()
    debugger.interaction(None, caught.tb)
    assert "(Pdb) 'item 0'" in shown.getvalue()


@each_way
@pytest.mark.long
def test_cprofile_counts_the_calls(server: ServerInterface, way: Way) -> None:
    with cProfile.Profile() as profile:
        way(server, invert, [1, 2, 3])
    assert pstats.Stats(profile).get_stats_profile().func_profiles["invert"].ncalls == "3"


@pytest.mark.long
@each_way
def test_coverage_measures_function_lines(server: ServerInterface, way: Way) -> None:
    coverage = pytest.importorskip("coverage").Coverage(None, config_file=False, include=__file__)
    with coverage.collect():
        way(server, invert, [1])
    first = inspect.getsourcelines(invert)[1]
    assert {first + 1, first + 2} <= set(coverage.get_data().lines(__file__))


@each_way
def test_caplog_captures_log_records(server: ServerInterface, way: Way, caplog: Any) -> None:
    way(server, lambda n: logging.getLogger("shop").warning("order %d", n), [1, 2])
    assert caplog.messages == ["order 1", "order 2"]


@pytest.mark.long
@each_way
def test_freezegun_controls_time_inside_calls(server: ServerInterface, way: Way) -> None:
    with pytest.importorskip("freezegun").freeze_time("2001-02-03") as clock:

        def wait_a_year(_: int) -> int:
            year = datetime.date.today().year
            clock.tick(datetime.timedelta(days=365))
            return year

        assert way(server, wait_a_year, [1, 2, 3]) == [2001, 2002, 2003]
    assert way(server, abs, [-1]) == [1]


@pytest.mark.long
def test_retries_and_rate_limits_work_while_time_is_frozen(server: ServerInterface) -> None:
    function = mock.Mock(side_effect=[OSError(), 1, 2] * 2)
    limits: Any = {"retry": Retry(2, backoff_s=0.01), "rate": "100/s"}
    with pytest.importorskip("freezegun").freeze_time("2001-02-03"):
        assert [*server.map(function, "ab", **limits)] == [1, 2]
        assert server.read([0, 1]).map(function, **limits).collect() == [1, 2]


@pytest.mark.long
@each_way
def test_long_debugger_pause_does_not_repeat_call(server: ServerInterface, way: Way) -> None:
    """Some debuggers suspend all threads, which then see a jump in the clock."""
    monotonic, calls = time.monotonic, []

    def sit(item: int) -> int:
        calls.append(item)
        with mock.patch("time.monotonic", side_effect=lambda: monotonic() + 3600):
            take_time(1)  # Let the node's threads run.
        return item

    assert way(server, sit, [1]) == calls == [1]


DJANGO_TEST = """
import sys, django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.sqlite3"}
apps = ["django.contrib.contenttypes", "django.contrib.auth"]
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=apps)
django.setup()

from django.contrib.auth.models import Group
from django.core import mail
from django.test import TestCase
from django.test.runner import DiscoverRunner
from map_adapters import WAYS
from map_reduce import ServerInterface

def add(name):
    Group.objects.create(name=name)
    mail.send_mail(name, "", "shop@example.org", ["ann@example.org"])
    return Group.objects.count()

class Groups(TestCase):
    pass

def check(self, way):
    Group.objects.create(name="not committed")
    with ServerInterface() as server:
        self.assertEqual(way(server, add, ["a", "b"]), [2, 3])
    self.assertEqual([message.subject for message in mail.outbox], ["a", "b"])

for way in WAYS:
    setattr(Groups, f"test_{way.__name__}", lambda self, way=way: check(self, way))
sys.exit(DiscoverRunner().run_tests(["__main__"]))
"""


@pytest.mark.slow
def test_inline_calls_run_inside_django_test_transaction(tmp_path: Path) -> None:
    pytest.importorskip("django")
    pytest.importorskip("joblib")
    (tmp_path / "check.py").write_text(DJANGO_TEST)
    variables = {"MAP_REDUCE_ADDRESS": "inline", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "check.py"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert f"Ran {len(WAYS)} tests" in done.stderr
    assert not (tmp_path / "real.sqlite3").exists()
