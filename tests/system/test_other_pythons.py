"""Runs scripts on interpreters with missing optional modules, or with command-line flags."""

import itertools
import os
import subprocess
import sys
import time

import pytest

from map_reduce.cli.exit_status import EXIT_USAGE
from map_reduce.system import IS_WINDOWS, processes

posix_only = pytest.mark.skipif(IS_WINDOWS, reason="Windows has no such part")

LACKING = """
import os, sys, time
vars(time).pop("tzset", None)
for name in ("sched_getaffinity", "sched_setaffinity", "memfd_create", "posix_fadvise"):
    vars(os).pop(name, None)
sys.modules.update(dict.fromkeys("ssl _ssl _ctypes _sqlite3 _bz2 _lzma readline".split()))
"""

NO_FORK_SERVER = "from map_reduce.system import processes; processes.HAS_FORK_SERVER = False\n"


@pytest.fixture
def run(tmp_path):
    """Run a script with a `server`, and return what it has printed."""

    def run(body, *flags, site="", first="", **variables):
        (tmp_path / "site").mkdir(exist_ok=True)
        (tmp_path / "site" / "sitecustomize.py").write_text(site)
        # The script can have another file system encoding, so it decodes the paths itself.
        folders = [os.fsencode(folder) for folder in sys.path]
        (tmp_path / "job.py").write_text(
            f"import os, pathlib, sys\nsys.path[1:] = map(os.fsdecode, {folders!r})\n{first}\n"
            "from map_reduce import ServerInterface, errors\n"
            f"server = ServerInterface(slots=1, quiet=True)\n{body}\nserver.close()\n",
            encoding="utf-8",
        )
        variables = {**os.environ, "PYTHONPATH": str(tmp_path / "site"), **variables}
        done = subprocess.run(
            [sys.executable, *flags, "job.py"],
            cwd=tmp_path,
            env=variables,
            input="",
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout.splitlines()

    return run


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="there is nothing to compare with")
@pytest.mark.parametrize(
    "zone", ["JST-9", "CET-1CEST,M3.5.0,M10.5.0/3", "AEST-10AEDT,M10.1.0,M4.1.0/3"]
)
def test_a_time_zone_is_applied_without_tzset(zone, monkeypatch):
    def observe():
        return time.localtime(0), time.tzname, time.timezone, time.altzone, time.daylight

    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            expected = observe()
            patch.setenv("TZ", "UTC0")
            time.tzset()
            patch.setenv("TZ", zone)
            patch.delattr(time, "tzset")
            processes.apply_time_zone()
            assert observe() == expected
    finally:
        time.tzset()


@posix_only
@pytest.mark.long
def test_missing_optional_modules_fail_only_features_that_need_them(run, tmp_path):
    (tmp_path / "a.bz2").write_bytes(pytest.importorskip("bz2").compress(b"a\n"))
    body = """
print(list(server.map(abs, [-1])), server.read([1, 2]).map(str).collect())
packed = server.read(pathlib.Path("a.bz2"))
connect, load = lambda: ServerInterface("127.0.0.1:1"), lambda: __import__("map_reduce.testing")
for refused in (packed.collect, connect, load):
    try:
        refused()
    except errors.ConfigError as error:
        print(str(error).partition("needs the module ")[2].split()[0])
print(len(server.history()) > 0)
"""
    assert run(body, site=LACKING) == ["[1] ['1', '2']", "bz2", "ssl", "ssl", "True"]


@posix_only
@pytest.mark.long
def test_doctor_reports_missing_ssl_module():
    program = f"{LACKING}import runpy; runpy.run_module('map_reduce', run_name='__main__')"
    done = subprocess.run([sys.executable, "-c", program, "doctor"], capture_output=True, text=True)
    assert done.returncode == EXIT_USAGE
    assert "map-reduce doctor needs the module ssl" in done.stderr
    assert "Traceback" not in done.stderr


def test_doctor_suggests_regular_build_on_free_threaded_python(monkeypatch):
    from map_reduce.cli import doctor

    monkeypatch.setattr(doctor.native, "compiled", None)
    monkeypatch.setattr(doctor.native, "IS_FREE_THREADED", True)
    _, note = itertools.islice(doctor._check_machine(None), 2)
    assert note.text.endswith("use a Python that is not free-threaded")


@posix_only
@pytest.mark.long
def test_worker_setup_failure_is_not_blamed_on_user_functions(run):
    body = """
try:
    list(server.map(abs, [-1]))
except errors.JobError as error:
    print("map-reduce itself" in str(error), "ZeroDivision" in str(error))
"""
    assert run(body, site="import time; time.tzset = lambda: 1 / 0") == ["True True"]


@pytest.mark.long
def test_slow_function_check_causes_no_warning_without_cluster(run):
    body = """
from map_reduce.client.checks import function_check
function_check.CHECK_S_MAX = 0
print(server.read([2, 1]).map(abs).sort().collect())
"""
    assert run(body) == ["[1, 2]"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "first"),
    [
        ("-OO -B -S -X utf8", ""),
        ("-bb -X dev -W error", ""),
        ("-I", ""),
        ("-E -O", NO_FORK_SERVER),
    ],
    ids=["optimized", "strict", "isolated", "without a fork server"],
)
def test_workers_inherit_interpreter_flags_of_script(run, flags, first):
    body = """
def describe(_):
    names = "optimize dont_write_bytecode no_site no_user_site utf8_mode bytes_warning dev_mode"
    return [getattr(sys.flags, name) for name in names.split()], os.environ["PYTHONOPTIMIZE"]

print(list(server.map(describe, [0])) == [describe(0)])
print(list(server.map(lambda _: sys.flags.hash_randomization, [0])))
print(len(server.read([0]).flat_map(lambda _: ["a", "a".encode()]).distinct().collect()))
"""
    assert run(body, *flags.split(), first=first, PYTHONOPTIMIZE="2") == ["True", "[0]", "2"]


@posix_only
@pytest.mark.long
def test_utf8_mode_changes_cache_keys_only_of_affected_code(run):
    body = """
from map_reduce.fingerprints import process, walk

for word in ("open", "len"):
    seen = walk.Walk()
    seen.words.add(word)
    print(len(process.digest_variables(seen)))
"""
    assert run(body, "-X", "utf8", LC_ALL="C", PYTHONUTF8="0") == ["1", "0"]
    assert run(body, "-X", "utf8", LC_ALL="C", PYTHONUTF8="1") == ["0", "0"]


@posix_only
@pytest.mark.long
def test_non_ascii_temporary_folder_works_with_ascii_locale(run, tmp_path):
    folder = tmp_path / "é"
    folder.mkdir()
    body = "print(*server.map(abs, [-1]), *server.read([-2]).map(abs).collect())"
    assert run(body, TMPDIR=str(folder), LC_ALL="C", PYTHONUTF8="0") == ["1 2"]


@pytest.mark.slow
def test_python_optimize_flag_invalidates_cache_only_for_affected_code(run, tmp_path):
    (tmp_path / "checks.py").write_text(
        "def is_checked():\n    assert (seen := True)\n    return 'seen' in locals()\n"
    )
    body = """
import json
from map_reduce import Options

def in_late_module(_):
    import checks
    return checks.is_checked()

def in_package(_):
    try:
        pickletools.StackObject(0, int, "")  # it asserts that the name is a string
    except AssertionError:
        return True
    return False

functions = in_late_module, in_package, lambda _: bool(json.loads.__doc__), lambda _: os.getpid()
for function in functions:
    print(*server.map(function, [0], options=Options(cache=True)))
"""
    variables = {"first": "import pickletools", "MR_CACHE_FOLDER": str(tmp_path / "cache")}
    *answers, process = run(body, **variables)
    assert answers == ["True"] * 3
    assert run(body, "-OO", **variables) == [*["False"] * 3, process]


@posix_only
@pytest.mark.long
def test_workers_keep_the_host_name_of_the_script(run):
    site = "import os; os.uname = lambda u=os.uname(): type(u)((u[0], str(os.getpid()), *u[2:]))"
    body = """
from map_reduce.system.names import host_name
print(list(server.map(lambda _: host_name(), [0])) == [str(os.getpid())])
"""
    assert run(body, site=site) == ["True"]


@pytest.mark.parametrize(("hard", "expected"), [(10240, 112), (256, 14)])
def test_idle_worker_count_respects_open_files_limit(hard, expected, monkeypatch):
    from map_reduce.workers.pool import idle

    limits = [256]
    monkeypatch.setattr(idle, "raise_open_files_limit", limits.append)
    monkeypatch.setattr(idle, "open_files_limits", lambda: (min(max(limits), hard), hard))
    assert idle.idle_processes_max(14) == expected


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has such folders")
def test_workers_inherit_add_dll_directory_paths(run, tmp_path):
    body = """
import ctypes, shutil, _bz2
shutil.copy(_bz2.__file__, "site/own_library.dll")
os.add_dll_directory(os.path.abspath("site"))
print(list(server.map(lambda name: bool(ctypes.CDLL(name)), ["own_library.dll"])))
"""
    assert run(body) == ["[True]"]


@pytest.mark.long
def test_previous_working_directory_of_script_can_be_deleted(run):
    body = """
import psutil
from waiting import eventually

def delete(folder):
    try:
        os.rmdir(folder)
    except PermissionError:  # on Windows, a process is still in it
        return False
    return True

os.mkdir("work")
os.chdir("work")
[(name, used)] = server.map(lambda _: (os.path.basename(os.getcwd()), os.getpid()), [0])
print(name)
eventually(lambda: {child.pid for child in psutil.Process().children()} - {used})  # the next worker
os.chdir("..")
eventually(lambda: delete("work"))
print(*server.map(lambda _: os.path.exists("job.py"), [0]))
"""
    assert run(body) == ["work", "True"]
