"""The causes of errors, and the outcomes and messages that they lead to."""

import asyncio
import bdb
import errno
import os
import pickle
import sys
import weakref
from types import FunctionType, SimpleNamespace

from worker_fakes import (
    SECRET,
    Unpicklable,
    assert_fields,
    catch,
    caused_by,
    fail,
    fresh_process,  # noqa: F401
)

from map_reduce.errors import (
    BadRecordsError,
    CombineError,
    CounterError,
    CredentialsError,
    FunctionError,
    InputMissingError,
    InputUnreadableError,
    MapError,
    ReduceError,
)
from map_reduce.execution import inline
from map_reduce.execution.diagnostics import error_text
from map_reduce.execution.diagnostics.error_causes import (
    Fault,
    SetUpAborted,
    classify,
    is_connection_error,
    is_inline_interruption,
)
from map_reduce.execution.diagnostics.error_frames import release_frames
from map_reduce.execution.failures import (
    CallsMovedError,
    RecordLocation,
    UserCodeFailure,
    classify_library_error,
    describe_set_up_failure,
    to_failed_outcome,
)
from map_reduce.execution.operations import fusion, result_reader
from map_reduce.execution.pipeline import associativity, folding
from map_reduce.execution.step_failures import StepFailure
from map_reduce.messages.work import AttemptId, Cause, Failed, Failure
from map_reduce.pickling import PROCESS, exceptions
from map_reduce.plan.labels import StepLabel
from map_reduce.util.user_warnings import logged_warnings, warn

ATTEMPT = AttemptId("job", "map", 3, 0)
LOCATION = RecordLocation("map", 7, "item 7", "'v'", (7, "v"))
STEP = StepLabel(2, "step 2")


def named(name, *arguments, base=Exception, **attributes):
    """Return a fake third-party exception, for code that recognises errors by class name."""
    error = type(name, (base,), {"__module__": "library"})(*arguments)
    vars(error).update(attributes)
    return error


def handle(error, way):
    try:
        raise error
    except Exception:  # noqa: BLE001  user code does this
        if way == "raises":
            raise ValueError  # noqa: B904  user code does this
        if way == "hides":
            raise ValueError from None
        int("x") if way == "fails" else fail(way)


def make_failure(error, kind=MapError, headline="", location=LOCATION, **options):
    return UserCodeFailure(
        kind, "in reduce, at key 1", headline, error, location=location, **options
    )


def test_errors_are_classified_by_their_possible_cause():
    node_errnos = errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EMFILE, errno.ENFILE, errno.ENOBUFS
    cyclic = ValueError()
    for fault, errors in {
        Fault.RECORD: [
            None,
            ValueError("CUDA"),
            KeyError("Permission denied"),
            NameError(),
            RuntimeError(5),
            catch({}.pop, 1),
            catch(lambda: {}[1]),
            catch(getattr, 1, "x"),
            catch(os.getenv, 1),
            catch(handle, OSError(), "hides"),
            caused_by(cyclic, cyclic),
        ],
        Fault.TEMPORARY: [
            named("E", base=OSError, code=404),
            named("E", base=OSError, response=SimpleNamespace(status_code=503)),
            *(named(name, base=OSError) for name in ("BadGzipFile", "UnidentifiedImageError")),
        ],
        Fault.RESOURCE: [
            FileNotFoundError(errno.ENOENT, "missing", "undefined symbol"),
            FileExistsError(),
            IsADirectoryError(),
            NotADirectoryError(),
            PermissionError(),
            *map(named, ("CalledProcessError", "OperationalError", "NoCredentialsError")),
            LookupError("unknown encoding"),
            TypeError("undefined symbol"),
            catch(os.environ.__getitem__, "NO SUCH VARIABLE"),
            catch(getattr, os, "x"),
            catch(handle, ImportError(), "fails"),
            catch(handle, ImportError(), KeyError()),
            catch(handle, caused_by(KeyError(), ImportError()), "fails"),
            catch(handle, PermissionError(), "hides"),
        ],
        Fault.ENVIRONMENT: [
            OSError(),
            MemoryError(),
            caused_by(OSError(), ValueError()),
            *(named("E", base=OSError, code=code) for code in (401, 403, 407, "x")),
        ],
        Fault.NODE: [
            ImportError(),
            *(OSError(number, "") for number in node_errnos),
            OSError("invalid ELF header"),
            RuntimeError("can't start new thread"),
            named("OperationalError", "database or disk is full"),
            caused_by(ValueError(), ImportError()),
            named("BaseExceptionGroup", exceptions=(KeyError(), ImportError())),
            *(catch(handle, ImportError(), way) for way in ("raises", "hides", SystemExit())),
        ],
    }.items():
        assert [*map(classify, errors)] == [fault] * len(errors)
    PROCESS.problems = ["a module"]
    assert (classify(NameError()), classify(KeyError())) == (Fault.NODE, Fault.RECORD)
    assert [fault.is_local for fault in Fault] == [False, False, True, True, True]


def test_connection_errors_are_found_among_causes_only():
    errors = [*map(named, ("APIConnectionError", "ProxyError", "URLError", "gaierror"))]
    errors += [OSError(errno.EHOSTUNREACH, ""), catch(handle, ConnectionError(), "raises")]
    assert all(map(is_connection_error, errors))
    assert not any(
        map(is_connection_error, [None, OSError(), catch(handle, ConnectionError(), "fails")])
    )


def test_interruptions_abort_only_inline_attempts():
    interruptions = KeyboardInterrupt(), bdb.BdbQuit(), BaseException()
    others = (
        None,
        KeyError(),
        SystemExit(),
        GeneratorExit(),
        asyncio.CancelledError(),
        SetUpAborted(""),
    )
    with inline.in_script():
        assert all(make_failure(error).affects_whole_job for error in interruptions)
        assert not any(map(is_inline_interruption, others))
    inline.end_job()
    assert not any(map(is_inline_interruption, interruptions))


def test_library_errors_are_retried_only_if_another_node_can_succeed():
    causes = {
        None: Fault.RECORD,
        OSError(): Fault.RECORD,
        PermissionError(): Fault.RESOURCE,
        OSError(errno.EIO, ""): Fault.ENVIRONMENT,
        OSError(errno.ENOSPC, ""): Fault.NODE,
        AttributeError(): Fault.NODE,
    }
    errors = {
        caused_by(InputUnreadableError("no"), cause): fault for cause, fault in causes.items()
    }
    errors |= {CredentialsError("no"): Fault.NODE, InputMissingError("no"): Fault.RESOURCE}
    for error, fault in errors.items():
        assert classify_library_error(error) is fault
        failure = Failure(type(error).__name__, f"no\n  on node n, {ATTEMPT}")
        assert to_failed_outcome(error, ATTEMPT, "n") == Failed(
            failure, fault.is_local, is_local=fault.is_local
        )


def test_outcome_says_whether_to_retry_and_whom_to_suspect(monkeypatch):
    monkeypatch.setattr(exceptions, "pickle_exception", lambda _: b"")
    for error, headline, retry, is_local, position, cause in [
        (KeyError(), "", True, False, 7, "KeyError"),
        (KeyError(), "bad pair", False, False, 7, "KeyError"),
        *(
            (kind(""), "", False, False, 7, kind.__name__)
            for kind in (NameError, SyntaxError, SystemExit)
        ),
        (CounterError(""), "", False, False, -1, "CounterError"),
        (FunctionError(""), "", True, False, -1, "FunctionError"),
        (OSError(), "bad pair", True, True, 7, ""),
        (ImportError(), "", True, True, -1, "ImportError"),
    ]:
        failed = make_failure(error, headline=headline).failed(ATTEMPT, "n")
        assert_fields(failed, retry=retry, is_local=is_local)
        assert failed.suspect.bad.error.endswith(headline or type(error).__name__)
        assert_fields(failed.suspect, phase="map", position=position, cause=cause)
    moved = make_failure(CallsMovedError((1, 2))).failed(ATTEMPT, "n")
    assert_fields(moved, retry=True, disconnected=(1, 2), cause=Cause.DISCONNECTED, suspect=None)
    text = 'a\n  b\n  File "c"'
    failure = Failure("FunctionError", f'a\n  b\n  on node n, {ATTEMPT}\n  File "c"')
    assert make_failure(SetUpAborted(text)).failed(ATTEMPT, "n") == Failed(failure, False)
    assert describe_set_up_failure(ATTEMPT, "n", text, True) == Failed(failure, True, is_local=True)


def test_skipping_cannot_help_with_errors_of_the_job():
    failures = [
        make_failure(kind("")) for kind in (CounterError, ImportError, SetUpAborted, FunctionError)
    ]
    failures += [make_failure(None, location=None), caused_by(make_failure(None), ImportError())]
    assert all(failure.affects_whole_job for failure in failures)
    assert not make_failure(None, CombineError, location=None).affects_whole_job
    assert not make_failure(None, location=None, unpicklable=True).affects_whole_job
    assert make_failure(caused_by(KeyError(), MemoryError())).is_out_of_memory


def test_failure_is_attributed_to_its_first_step():
    for kind, where, expected in [
        (MapError, "", "in step 2"),
        (MapError, "from map, x", "in step 2, x"),
        (ReduceError, "in reduce, x", "in step 2, x"),
        (BadRecordsError, "", ""),
    ]:
        failure = UserCodeFailure(kind, where)
        for step in (None, STEP, StepLabel(3, "later")):
            failure.attribute_to_step(step)
        assert failure.where == expected


def test_message_has_location_limits_warnings_members_and_causes():
    PROCESS.file_limits = {errno.EMFILE: "few files"}
    PROCESS.explain = lambda error: "other folder"
    cause = catch(handle, OSError(errno.EMFILE, "many"), "raises")
    error = named("Group", "\udc80", exceptions=(KeyError(),) * 9, __notes__=["note", 5])
    failure = make_failure(caused_by(error, cause), ReduceError)
    with logged_warnings(raises=False):
        warn("beware")
        assert failure.failure(ATTEMPT, "n").message.split("\n  ") == [
            "library.Group: \\udc80\nnote",
            "in reduce, at key 1",
            "on node n, map and reduce task 3, attempt 1",
            "few files",
            "other folder",
            "beware",
            *["one of them is KeyError"] * 5,
            "caused by ValueError",
            f"while handling OSError: [Errno {errno.EMFILE}] many",
        ]
        warn("an other folder")
        assert failure.failure(ATTEMPT, "n").message.count("other folder") == 1


def test_bad_record_is_truncated_and_redacted_and_omits_large_calls(monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", SECRET)
    text = f"{SECRET} " + "long " * 1000
    failure = make_failure(
        KeyError(text), location=RecordLocation("map", 0, text, SECRET, (0, text))
    )
    bad = failure.bad_record()
    assert SECRET not in repr(bad)
    assert len(bad.where) <= 300 < len(bad.error) <= 500
    report = failure.failure(ATTEMPT, "n")
    assert (bad.call, pickle.loads(report.call)) == (b"", ("map", (0, text)))
    assert len(report.message) < len(text)
    assert pickle.loads(make_failure(KeyError()).bad_record().call) == ("map", (7, "v"))


def test_only_plain_errors_are_pickled_if_the_process_is_exhausted(monkeypatch):
    monkeypatch.setattr(exceptions, "pickle_exception", lambda _: fail(MemoryError()))
    errors = KeyError("a", 1, None), KeyError("a", []), bdb.BdbQuit()
    plain, *others = [make_failure(error).failure(ATTEMPT, "n").exception for error in errors]
    assert (pickle.loads(plain).args, others) == (("a", 1, None), [b"", b""])


def test_locals_of_all_chained_errors_are_released():
    def allocate():
        value = Unpicklable()
        raise MemoryError(weakref.ref(value))

    cause = catch(allocate)
    [reference] = cause.args
    error = caused_by(KeyError(), catch(handle, cause, "hides"))
    assert reference()
    release_frames(error)
    assert reference() is None


def test_closure_is_released_only_if_no_live_function_shares_it():
    references = []
    survivors = []

    def run():
        private, shared = Unpicklable(), Unpicklable()
        references.append(weakref.ref(private))
        survivors.append(lambda: shared)
        return sum(private + shared for _ in range(2))

    error = catch(run)
    release_frames(error)
    # Python 3.10 does not show that a generator has finished, so its frame is kept.
    assert references[0]() is None or sys.version_info < (3, 11)
    assert type(survivors[0]()) is Unpicklable


def test_releasing_frames_does_not_close_generator_that_caught_the_error():
    def serve():
        try:
            raise KeyError
        except KeyError as error:
            yield error
        yield "still serving"

    server = serve()
    release_frames(next(server))
    assert next(server) == "still serving"


def test_long_tracebacks_and_chains_are_truncated():
    def recurse(depth):
        return recurse(depth - 1) if depth > 1 else 1 / 0

    assert len([*error_text.format_frames(catch(recurse, 12).__traceback__)]) == 24
    error = catch(recurse, 15)
    lines = [*error_text.format_frames(error.__traceback__)]
    assert (len(lines), lines[12]) == (25, "  … 3 more frames …")
    assert lines[0].endswith(f"line {recurse.__code__.co_firstlineno + 1}, in recurse")
    assert make_failure(error).frames == "\n".join(["", *lines[:6]])
    for _ in range(9):
        error = caused_by(KeyError(), error)
    assert (len([*error_text.exception_chain(error)]), len([*error_text.format_causes(error)])) == (
        4,
        3,
    )
    caused_by(error.__cause__, error.__cause__)
    assert len([*error_text.format_causes(error)]) == 1
    hidden = catch(handle, KeyError(), "hides")
    assert ([*error_text.exception_chain(hidden)], [*error_text.format_causes(hidden)]) == (
        [hidden],
        [],
    )
    assert error_text.user_frames(catch(pickle._loads, b"").__traceback__) == []
    assert [*map(error_text.describe_key, [(), "", (1,)])] == [
        "the group without a key",
        "key ''",
        "key (1,)",
    ]


def test_signature_hint_is_given_only_for_functions_of_jobs():
    def call(function):
        return function(1, [])

    for kind, module, function, has_hint in [
        (MapError, error_text, lambda item: 0, True),
        (MapError, fusion, lambda item: 0, False),
        (MapError, result_reader, lambda item: 0, False),
        (MapError, error_text, lambda a, b: a + b, False),
        (ReduceError, error_text, lambda a, b: 1 / 0, True),
        (CombineError, error_text, lambda key, values: key + values, True),
        (ReduceError, error_text, lambda key, values: key + "", False),
        (ReduceError, error_text, lambda key, values: fail(TypeError("list")), False),
        (ReduceError, folding, lambda a, b: a + b, False),
        (CombineError, associativity, lambda a, b: a + b, False),
        (FunctionError, error_text, lambda item: 0, False),
    ]:
        in_library = FunctionType(call.__code__.replace(co_filename=module.__file__), {})
        hint = "".join(error_text.call_hint(kind, catch(in_library, function)))
        assert ("called with two arguments" in hint) == has_hint, (kind, module)
        assert ("fold_by_key" in hint) == (has_hint and kind is not MapError)
    assert "breakpoint()" in make_failure(bdb.BdbQuit()).failure(ATTEMPT, "n").message
    report = make_failure(TypeError(), ReduceError).failure(AttemptId("job", "reduce", 0, 0), "n")
    assert report.message.endswith("on node n, reduce task 0, attempt 1")


def test_step_hint_depends_on_the_item_and_the_error():
    def hint(item, error):
        return StepFailure(STEP, item, error).hint

    indexing = TypeError("string indices must be integers")
    assert "not a row" in hint("line", indexing)
    assert "rename({'City': 'city'})" in hint({"City": 1}, KeyError("city"))
    assert "one argument, the item" in hint(0, catch(caused_by, 1))
    for error in (
        indexing,
        KeyError(),
        KeyError("City"),
        KeyError("x"),
        catch(lambda: caused_by(1)),
    ):
        assert hint({"City": 1}, error) == ""
