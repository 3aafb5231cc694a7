"""A function that raises after ``os.chdir`` does not leave its worker in that folder."""

import contextlib
import os
import pickle
import sys
import threading
import weakref
from pathlib import Path

import pytest

from map_reduce import Options, Pool, ServerInterface, per_worker
from map_reduce.errors import MapError
from map_reduce.pickling.working_folder import restore_folder, track_folder_changes

pytestmark = pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")

NUMBERS = list(range(30))
GOOD = [number for number in NUMBERS if number != 3]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """The script's working folder, which has the subfolder "sub"."""
    path = tmp_path_factory.mktemp("home").resolve()
    (path / "sub").mkdir()
    return path


@pytest.fixture(autouse=True)
def in_home(home, monkeypatch):
    monkeypatch.chdir(home)


@pytest.fixture
def tracked(monkeypatch):
    """Wrap ``os.chdir`` as a worker does, until the test ends."""
    monkeypatch.setattr(os, "chdir", os.chdir)
    monkeypatch.setattr(sys.modules[os.name], "chdir", os.chdir)
    monkeypatch.setattr(os, "supports_fd", set(os.supports_fd))
    track_folder_changes.__wrapped__()


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


def work_in_subfolder(number):
    os.chdir("sub")
    if number == 3:
        raise ValueError(number)
    os.chdir("..")
    return number


@contextlib.contextmanager
def careless_subfolder():
    os.chdir("sub")
    yield
    os.chdir("..")


def fail_in_with_block():
    with careless_subfolder():
        raise ValueError


def wrap_error():
    try:
        work_in_subfolder(3)
    except ValueError as error:
        raise KeyError from error


def enter_subfolder():
    os.chdir("sub")


def fail_after_set_up():
    enter_subfolder()
    raise ValueError


def folder_after(call) -> str:
    """Call a function that fails, restore the folder, and return the folder's name."""
    with pytest.raises((ValueError, KeyError)) as raised:
        call()
    restore_folder(raised.value)
    return Path.cwd().name


def fail_in_loop():
    os.chdir("sub")
    for text in "1x":
        int(text)
    os.chdir("..")


@pytest.mark.parametrize(
    "call", [lambda: work_in_subfolder(3), fail_in_with_block, wrap_error, fail_in_loop]
)
def test_change_by_failed_function_is_undone(tracked, home, call):
    assert folder_after(call) == home.name


def test_change_by_function_that_returned_is_kept(tracked):
    assert folder_after(fail_after_set_up) == "sub"


def test_change_by_earlier_call_of_the_same_function_is_kept(tracked):
    def set_up_once(is_first):
        if is_first:
            return os.chdir("sub")
        if is_first is None:
            return os.chdir("..")
        raise ValueError

    set_up_once(True)
    assert folder_after(lambda: set_up_once(False)) == "sub"


def enter_and_fail():
    os.chdir("sub")
    raise ValueError


def choose_and_fail():
    if Path("sub").exists():
        os.chdir("sub")
    else:
        os.chdir("other")
    raise ValueError


def try_and_fail():
    try:
        os.chdir("sub")
    except OSError:
        os.chdir("other")
    raise ValueError


def descend_and_fail():
    os.chdir(".")
    os.chdir("sub")
    raise ValueError


@pytest.mark.parametrize("call", [enter_and_fail, choose_and_fail, try_and_fail, descend_and_fail])
def test_change_by_function_that_never_changes_back_is_kept(tracked, call):
    assert folder_after(call) == "sub"


def test_change_by_another_thread_is_kept(tracked):
    with pytest.raises(ValueError, match="3") as raised:
        work_in_subfolder(3)
    thread = threading.Thread(target=restore_folder, args=(raised.value,))
    thread.start()
    thread.join()
    assert Path.cwd().name == "sub"


def test_tracking_does_not_keep_local_variables_alive(tracked):
    def leave_behind():
        value = set()
        os.chdir("sub")
        return weakref.ref(value)

    assert leave_behind()() is None


def test_wrapper_can_be_pickled(tracked):
    assert pickle.loads(pickle.dumps(os.chdir)) is os.chdir


def test_inline_server_does_not_restore_the_folder(tracked):
    with ServerInterface("inline", quiet=True) as inline, pytest.raises(MapError):
        list(inline.map(work_in_subfolder, [3]))
    assert Path.cwd().name == "sub"


SKIP = Options(on_bad_record="skip")


def run_reducer(server):
    job = server.startup(
        NUMBERS, lambda _, n: [(n, n)], lambda key, _: work_in_subfolder(key), options=SKIP
    )
    return job.result(60)


def run_sorted_job(server):
    job = server.startup(
        NUMBERS,
        lambda _, n: [(work_in_subfolder(n), n)],
        lambda key, _: key,
        sort=True,
        options=SKIP,
    )
    return job.result(60)


def run_column(server):
    rows = server.read([{"n": number} for number in NUMBERS])
    rows = rows.with_column("result", work_in_subfolder, "n", default=None)
    return [row["result"] for row in rows.collect()]


RUNS = {
    "loop": lambda server: server.map(work_in_subfolder, NUMBERS, options=SKIP),
    "default": lambda server: server.map(work_in_subfolder, NUMBERS, default=None),
    "retry": lambda server: server.map(work_in_subfolder, NUMBERS, default=None, retry=2),
    "step": lambda server: server.read(NUMBERS, options=SKIP).map(work_in_subfolder).collect(),
    "column": run_column,
    "reducer": run_reducer,
    "sorted job": run_sorted_job,
}


@pytest.mark.long
@pytest.mark.parametrize("name", RUNS)
def test_bad_record_costs_no_other_record(server, name):
    assert sorted(result for result in RUNS[name](server) if result is not None) == GOOD


@pytest.mark.long
def test_retried_task_starts_in_the_original_folder(server, tmp_path):
    has_failed = tmp_path / "has failed"

    def fail_once(number):
        os.chdir("sub")
        if not has_failed.exists():
            has_failed.touch()
            raise ValueError(number)
        os.chdir("..")
        return number

    assert list(server.map(fail_once, NUMBERS)) == NUMBERS


@pytest.mark.long
def test_folder_of_per_worker_set_up_is_kept(server):
    set_up = per_worker(enter_subfolder)

    def name_folder(number):
        set_up()
        return 1 / number and Path.cwd().name

    assert list(server.map(name_folder, [0, 1], default=None)) == [None, "sub"]


@pytest.mark.long
def test_pool_keeps_the_folder_like_the_standard_class():
    with Pool(1) as pool:
        with pytest.raises(ValueError, match="3"):
            pool.apply(work_in_subfolder, (3,))
        assert Path(pool.apply(os.getcwd)).name == "sub"
