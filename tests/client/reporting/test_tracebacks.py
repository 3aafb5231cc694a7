"""Tracebacks hide library frames for errors in user code, but keep them for library bugs."""

import ast
import linecache
import re
import sqlite3
import sys
import traceback
import warnings
import weakref
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.client.executors.queued_calls import FutureRecipient
from map_reduce.client.loops.run import LoopRun
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.reporting.failures import to_exception
from map_reduce.client.reporting.job_warnings import list_warnings
from map_reduce.errors import BadRecordsError, FunctionError, InputTypeError, MapReduceWarning
from map_reduce.messages import BadRecord, Failure, Tally
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.user_warnings import prepare_warning, warn


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        yield server


def invert(number):
    return 1 / number


def loop(server, function, items):
    list(server.map(function, items))


def action(server, function, items):
    server.read(items).map(function).collect()


def stream(server, function, items):
    list(server.read(items).map(function))


def job(server, function, items):
    server.startup(items, lambda key, item: [(key, function(item))], lambda _, all: all).result()


def executor(server, function, items):
    with server.executor() as executor:
        list(executor.map(function, items))


def pool(server, function, items):
    with server.pool() as pool:
        pool.map(function, items, chunksize=3)


WAYS = [loop, action, stream, job, executor, pool]


def shown(error):
    """The traceback, without the parts that depend on the machine or on the version of Python."""
    text = "".join(traceback.format_exception(error)).replace(__file__, "script.py")
    # Python 3.10 also shows the library frames that re-raise the error.
    if sys.version_info < (3, 11):
        text = re.sub(rf'  File "{re.escape(PACKAGE_FOLDER)}.*\n.*\n', "", text, count=2)
    return re.sub(r"(?m)^ +[~^]+\n|, line \d+|(?<=\.py):\d+", "", text)


@pytest.mark.long
def test_an_error_shows_the_line_the_item_and_the_exception(server):
    texts = []
    for run in WAYS:
        with pytest.raises(ZeroDivisionError) as caught:
            run(server, invert, [1, 0, 2])
        texts.append(f"# {run.__name__}\n{shown(caught.value.with_traceback(caught.tb.tb_next))}")
    assert "\n".join(texts) == Path(__file__).with_name("tracebacks.txt").read_text("utf-8")


@pytest.mark.long
@pytest.mark.parametrize("run", WAYS)
def test_an_object_that_cannot_be_sent_is_reported_once(server, run):
    with closing(sqlite3.connect(":memory:")) as database:
        for function, item in ((database.execute, "select 1"), (str, database)):
            with pytest.raises((FunctionError, InputTypeError)) as caught:
                run(server, function, [item])
            text = shown(caught.value)
            assert isinstance(caught.value.__cause__, TypeError)
            assert text.count("cannot be sent") == 1
            assert PACKAGE_FOLDER not in text


@pytest.mark.parametrize("run", [loop, executor, pool])
def test_inline_traceback_ends_in_user_function(run):
    inline = ServerInterface("inline", quiet=True)
    with inline, pytest.raises(ZeroDivisionError) as caught:
        run(inline, invert, [0])
    assert caught.traceback[-1].locals == {"number": 0}
    assert PACKAGE_FOLDER not in shown(caught.value)


@pytest.fixture
def ipython(monkeypatch):
    """A fake IPython shell whose traceback formatter returns the frame names."""
    formatter = SimpleNamespace(structured_traceback=lambda *given: [one.name for one in given[2]])
    usual = SimpleNamespace(mode="Context", structured_traceback=lambda *_: ["as usual"])
    shell = SimpleNamespace(SyntaxTB=formatter, InteractiveTB=usual)
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr("builtins.__IPYTHON__", True, raising=False)
    return shell


def test_ipython_keeps_the_mode_that_the_user_has_chosen(ipython):
    ipython.InteractiveTB.mode = "Verbose"
    assert FunctionError("wrong")._render_traceback_() == ["as usual"]


def test_traceback_renders_as_plain_text_without_active_ipython_shell(ipython):
    sys.modules["IPython"].get_ipython = lambda: None
    assert "FunctionError: wrong" in FunctionError("wrong")._render_traceback_()[-1]


def test_deferred_warning_is_shown_once_per_cell_execution():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        for _ in range(2):
            # IPython clears the warning registry before each cell.
            globals().pop("__warningregistry__", None)
            for _ in range(3):
                prepare_warning()("never read")
    assert len(caught) == 2


def test_ipython_shows_only_frames_missing_from_message(ipython):
    inline = ServerInterface("inline", quiet=True)
    with inline, pytest.raises(ZeroDivisionError, match="1 / number") as caught:
        loop(inline, invert, [0])
    [names] = caught.value._render_traceback_()
    assert names.startswith("loop")
    assert "invert" not in names


@pytest.mark.long
def test_ipython_traceback_omits_future_internals(server, ipython):
    with server.executor() as executor:
        future = executor.submit(invert, 0)
        with pytest.raises(ZeroDivisionError) as caught:
            future.result()
    assert "_base.py" not in shown(caught.value)
    assert type(future) is Future
    assert not vars(caught.value)


def test_in_ipython_a_result_is_freed_with_its_future(ipython):
    future = Future()
    FutureRecipient(future).take(0, [1])
    reference = weakref.ref(future)
    del future
    assert reference() is None


def test_library_bug_in_future_keeps_library_frames(server, ipython, monkeypatch):
    monkeypatch.setattr(LoopRun, "receive", None)
    with server.executor() as executor, pytest.raises(TypeError) as caught:
        executor.submit(invert, 1).result()
    assert caught.traceback[-1].name == "_receive"


@pytest.mark.parametrize("allowed", ["skip:5", "skip:20%"])
def test_bad_records_error_shows_source_line_and_cause_once(allowed):
    options = Options(on_bad_record=allowed)
    with ServerInterface("inline", quiet=True) as inline:
        pipeline = inline.read([0] * 9, options=options).map(invert)
        for results in pipeline, inline.map(invert, [0] * 9, options=options):
            with pytest.raises(BadRecordsError) as caught:
                list(results)
            _, record, _, line = str(caught.value).splitlines()[:4]
            assert record.endswith(": 0: ZeroDivisionError: division by zero")
            assert line == "    return 1 / number"
            assert str(caught.value).count(line) == 1


def test_cache_does_not_store_source_line_of_bad_record(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path))
    options = Options(cache=True, on_bad_record="skip")
    with ServerInterface("inline", quiet=True) as inline, pytest.warns(MapReduceWarning):
        inline.read([1, 0], options=options).map(invert).sort().collect()
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"division by zero" in stored
    assert b"1 / number" not in stored


def test_full_traceback_setting_shows_library_frames_and_node(monkeypatch):
    monkeypatch.setenv("MAP_REDUCE_TRACEBACK", "full")
    inline = ServerInterface("inline", quiet=True)
    with inline, pytest.raises(ZeroDivisionError, match=r"on node .*attempt") as caught:
        action(inline, invert, [0])
    assert "collect" in [entry.name for entry in caught.traceback]


@pytest.mark.long
def test_library_bug_keeps_library_frames(server, monkeypatch):
    monkeypatch.setattr(PipelineHandle, "_read_list", None)
    with pytest.raises(TypeError) as caught:
        action(server, invert, [1])
    assert {"collect", "result"} <= {entry.name for entry in caught.traceback}


def test_an_interrupt_shows_no_frames_of_the_library(server):
    def items():
        yield 1
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        action(server, invert, items())
    assert "collect" not in [entry.name for entry in caught.traceback]


def test_file_not_found_error_names_node(server):
    with pytest.raises(FileNotFoundError, match="on node"):
        loop(server, open, ["no such file"])


def test_failed_call_does_not_invoke_repr_on_its_arguments(server):
    with server.executor() as executor:
        error = executor.submit(divmod, {"a": SimpleNamespace()}, 0.5).exception()
    assert str(error.__cause__).startswith("in the call with {'a': <SimpleNamespace>}, 0.5. ")


def test_notebook_frames_use_cell_names(monkeypatch):
    compiler = SimpleNamespace(format_code_name={"/kernel/39.py": ("Cell", "In[8]")}.get)
    ipython = SimpleNamespace(get_ipython=lambda: SimpleNamespace(compile=compiler))
    monkeypatch.setitem(sys.modules, "IPython", ipython)
    monkeypatch.setitem(linecache.cache, "/kernel/39.py", (0, None, [], "/kernel/39.py"))
    failure = Failure("MapError", 'map(f) at 39.py:3\n  File "/kernel/39.py", line 2')
    assert str(to_exception(failure)) == "map(f) at In[8]:3\n  Cell In[8], line 2"
    bad = BadRecord("map(f) at 39.py:3", "0", "ValueError")
    [(_, warning)] = list_warnings("job", Tally(records_skipped=1, skipped=(bad,)))
    assert "map(f) at In[8]:3" in warning


@pytest.mark.parametrize("run", [executor, pool])
def test_worker_warning_points_to_user_code(server, run):
    with pytest.warns(MapReduceWarning) as caught:
        run(server, warn, ["in a worker"])
    assert caught[0].filename == __file__


def test_warning_inside_pool_method_points_to_user_code(server):
    with server.pool() as pool, pytest.warns(MapReduceWarning) as caught:
        pool.map(str, map(warn, ["while the pool reads its items"]))
    assert caught[0].filename == __file__


@pytest.mark.parametrize("run", [loop, action])
@pytest.mark.long
def test_a_syntax_error_names_its_item_in_a_note(server, run):
    with pytest.raises(SyntaxError) as caught:
        run(server, ast.literal_eval, ["1", "[1,,"])
    error = caught.value
    assert "item 1" in error.__notes__[0]
    assert error.msg == "invalid syntax"
    # IPython sets the file name like this.
    error.filename = "<string>"
    assert error.filename == "<string>"
