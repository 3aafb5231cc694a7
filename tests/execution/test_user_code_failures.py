"""The error messages and exceptions that result from failures in user code."""

from __future__ import annotations

import pickle
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest
from execution_runs import (
    attempt,
    failure_of_map,
    failure_of_reduce,
    folder,
    items_split,
)
from test_record_batches import file_split

from map_reduce.errors import FunctionError
from map_reduce.execution.diagnostics.error_text import (
    RECORD_CHARACTERS_MAX,
    format_error,
    format_value,
)
from map_reduce.execution.user_code.functions import LoadedFunctions, load_functions
from map_reduce.messages import Checked, CheckWork, Failed, MapWork, TextFormat, WholeWork
from map_reduce.pickling import dumps


def test_map_exception_is_reported_with_location_and_traceback(tmp_path: Path) -> None:
    def inner(text: str) -> int:
        return 1 // len(text)

    def map(number: int, line: str) -> Any:
        return [(line, inner(line.strip()))]

    path = tmp_path / "a.txt"
    path.write_text("a\nb\n  \nd\n")
    functions = LoadedFunctions(map, lambda key, values: values, None)
    outcome, output = attempt(MapWork(file_split(path), 2), functions, tmp_path / "out")
    assert isinstance(outcome, Failed)
    assert (output, outcome.retry, outcome.lost_sources) == (None, True, ())
    first = inner.__code__.co_firstlineno
    assert outcome.failure.kind == "MapError"
    assert outcome.failure.message.splitlines() == [
        "ZeroDivisionError: integer division or modulo by zero"
        if sys.version_info < (3, 14)
        else "ZeroDivisionError: division by zero",
        f"  in map, at line 3 of {path}: '  '",
        "  on node 127.0.0.1:9000, map task 3, attempt 1",
        f'  File "{__file__}", line {first + 4}, in map',
        "    return [(line, inner(line.strip()))]",
        f'  File "{__file__}", line {first + 1}, in inner',
        "    return 1 // len(text)",
    ]
    original = pickle.loads(outcome.failure.exception)
    assert type(original) is ZeroDivisionError
    assert list(tmp_path.iterdir()) == [path]


def test_exception_in_generator_map_reports_its_record() -> None:
    def map(index: int, item: str) -> Any:
        yield item, 1
        if item == "b":
            raise KeyError("no b")
        yield item, 2

    failed = failure_of_map(map)
    assert failed.failure.kind == "MapError"
    assert "KeyError: 'no b'\n  in map, at item 1 (counted from 0): 'b'" in failed.failure.message


def test_error_for_mapping_input_names_the_key() -> None:
    functions = LoadedFunctions(lambda key, value: 1 // value, lambda key, values: values, None)
    with folder() as here:
        work = WholeWork(items_split([("x", 1 // 2)], keyed=True))
        outcome, _ = attempt(work, functions, here / "out")
    assert isinstance(outcome, Failed)
    assert "\n  in map, at key 'x': 0\n" in outcome.failure.message


@pytest.mark.parametrize(
    ("map", "message"),
    [
        (lambda index, item: None, "map returned None for item 0; did you forget return?"),
        (
            lambda index, item: 7,
            "map returned something of type int for item 0, instead of a list of (key, value)",
        ),
        (
            lambda index, item: item,
            "map returned 'a', of type str, instead of a (key, value) pair",
        ),
        (lambda index, item: ["ab"], "map returned 'ab', of type str, instead of"),
        (lambda index, item: [b"ab"], "map returned b'ab', of type bytes, instead of"),
        (lambda index, item: ("ab", 1), "map returned 'ab', of type str, instead of"),
        (lambda index, item: {"US": 1}, "map returned 'US', of type str, instead of"),
        (lambda index, item: [{item}], "map returned {'a'}, of type set, instead of"),
        (
            lambda index, item: [(1, 2, 3)],
            "map returned (1, 2, 3), of type tuple and length 3, instead of",
        ),
        (lambda index, item: [[1]], "map returned [1], of type list and length 1, instead of"),
        (lambda index, item: [()], "map returned (), of type tuple and length 0, instead of"),
        (lambda index, item: [("k", 1), None], "map returned None, of type NoneType, instead of"),
    ],
    ids=range(12),
)
def test_map_result_that_is_not_pairs_raises_bad_pair_error(
    map: Callable[[int, str], Any], message: str
) -> None:
    failed = failure_of_map(map)
    assert failed.failure.kind == "BadPairError"
    assert failed.failure.message.startswith(message)
    assert "\n  in map, at item 0 (counted from 0): 'a'\n" in failed.failure.message
    assert "on node 127.0.0.1:9000, map task 3, attempt 1" in failed.failure.message


def test_bad_pair_late_in_input_reports_its_record() -> None:
    failed = failure_of_map(lambda index, item: [(item, 1)] if index < 70 else None, ["x"] * 99)
    assert failed.failure.message.startswith("map returned None for item 70;")

    def map(index: int, item: str) -> Any:
        yield item, 1
        yield (item, 1) if index < 70 else "xy"

    failed = failure_of_map(map, ["x"] * 99)
    assert "at item 70 (" in failed.failure.message
    assert failed.failure.kind == "BadPairError"


def test_type_error_in_user_code_is_reported_as_map_error() -> None:
    def map(index: int, item: str) -> Any:
        return list(None)  # type: ignore[call-overload]

    failed = failure_of_map(map)
    assert failed.failure.kind == "MapError"
    assert failed.failure.message.startswith("TypeError: 'NoneType' object is not iterable")
    assert "return list(None)" in failed.failure.message
    assert failure_of_map(list).failure.kind == "MapError"


class Identity:
    pass


@dataclass(frozen=True)
class Holder:
    inside: Any


class Broken:
    def __hash__(self) -> int:
        raise RuntimeError("no hash today")

    def __repr__(self) -> str:
        raise RuntimeError("no repr either")


@pytest.mark.parametrize(
    ("key", "words"),
    [
        (
            [1],
            ["the key [1], of type list, cannot be used for grouping", "unhashable", "use a tuple"],
        ),
        ({"a": 1}, ["of type dict, cannot", "tuple(sorted("]),
        (("a", {1}), ["unhashable type: 'set'"]),
        (Holder([]), ["Holder(inside=[])", "unhashable type: 'list'"]),
        (Identity(), ["Identity has the default hash", "define __eq__ and __hash__ in Identity"]),
        (("a", Identity()), ["Identity has the default hash"]),
        (Holder(Identity()), ["Identity has the default hash"]),
        (frozenset({Identity()}), ["Identity has the default hash"]),
        (Broken(), ["of type Broken, cannot be used for grouping: no hash today"]),
    ],
    ids=range(9),
)
def test_ungroupable_key_raises_bad_key_error(key: Any, words: list[str]) -> None:
    failed = failure_of_map(lambda index, item: [("good", 1), (key, 1)])
    assert failed.failure.kind == "BadKeyError"
    for word in words:
        assert word in failed.failure.message
    assert "\n  in map, at item 0 (counted from 0): 'a'\n" in failed.failure.message


def test_unpicklable_value_raises_bad_pair_error_with_hint() -> None:
    failed = failure_of_map(lambda index, item: [("k", re.match("a", item))])
    assert failed.failure.kind == "BadPairError"
    assert "a value of type Match cannot be sent" in failed.failure.message
    assert "return plain data instead" in failed.failure.message


def test_system_exit_and_keyboard_interrupt_are_reported_as_user_errors() -> None:
    failed = failure_of_map(lambda index, item: sys.exit("enough"))
    assert failed.failure.kind == "MapError"
    assert failed.failure.message.startswith("SystemExit: enough\n")
    # SystemExit is not sent, because re-raising it would terminate the client.
    assert failed.failure.exception == b""

    def interrupted(index: int, item: str) -> Any:
        raise KeyboardInterrupt

    failed = failure_of_map(interrupted)
    assert failed.failure.message.startswith("KeyboardInterrupt\n  in map, at item 0")
    assert failure_of_reduce(lambda k, v: sys.exit(3), [[(1, 1)]]).failure.kind == "ReduceError"


def test_stop_iteration_in_user_code_is_not_mistaken_for_end_of_input() -> None:
    # Fail at the first, the middle and the last record.
    for bad in ("a", "b", "c"):

        def map(index: int, item: str, bad: str = bad) -> Any:
            return [(item, 1)] if item != bad else next(iter([]))

        failed = failure_of_map(map)
        assert failed.failure.kind == "MapError"
        assert failed.failure.message.startswith("StopIteration: raised in map")
        assert f": '{bad}'\n" in failed.failure.message
    for bad in ("k", "l"):

        def reduce(key: str, values: Any, bad: str = bad) -> Any:
            return values if key != bad else next(iter([]))

        failed = failure_of_reduce(reduce, [[("k", 1), ("l", 2)]])
        assert failed.failure.kind == "ReduceError"
        assert f"in reduce, at key '{bad}'" in failed.failure.message


def test_recursion_and_memory_errors_are_reported_concisely() -> None:
    def deep(index: int, item: str) -> Any:
        return deep(index, item)

    failed = failure_of_map(deep)
    assert failed.failure.message.startswith("RecursionError: ")
    assert "more frames" in failed.failure.message
    assert len(failed.failure.message.splitlines()) < 40

    def large(index: int, item: str) -> Any:
        return bytearray(1 << 62)

    assert failure_of_map(large).failure.message.startswith("MemoryError")


def test_reduce_exception_is_reported_with_key_and_traceback() -> None:
    def reduce(word: str, counts: list[int]) -> int:
        return 1 // (counts[0] - 2)

    failed = failure_of_reduce(reduce, [[("x", 1), ("y", 2)], [("z", 3)]])
    assert failed.failure.kind == "ReduceError"
    lines = failed.failure.message.splitlines()
    assert lines[0].startswith("ZeroDivisionError: ")
    assert lines[1] == "  in reduce, at key 'y'"
    assert lines[2] == "  on node 127.0.0.1:9000, whole task 3, attempt 1"
    assert lines[4:] == ["    return 1 // (counts[0] - 2)"]
    assert type(pickle.loads(failed.failure.exception)) is ZeroDivisionError


def test_combiner_exception_is_reported_with_key() -> None:
    def combine(key: str, values: list[Any]) -> Any:
        raise ValueError("cannot combine")

    failed = failure_of_map(lambda index, item: [("k", 1)], combine=combine)
    assert failed.failure.kind == "CombineError"
    assert failed.failure.message.startswith(
        "ValueError: cannot combine\n  in combine, for key 'k'"
    )
    assert 'raise ValueError("cannot combine")' in failed.failure.message


def test_unpicklable_reduce_result_is_reported_with_key() -> None:
    def reduce(key: str, values: list[Any]) -> Any:
        return values if key == "x" else sys._getframe()

    failed = failure_of_reduce(reduce, [[("x", 1), ("y", 2)]])
    assert failed.failure.kind == "ReduceError"
    assert failed.failure.message.startswith("reduce returned a frame, which cannot be sent")
    assert "from reduce, for key 'y': <frame" in failed.failure.message


def test_unpicklable_keys_and_values_are_reported_with_their_type() -> None:
    failed = failure_of_map(lambda index, item: [("x", 1), ("k", sys._getframe())])
    assert failed.failure.kind == "BadPairError"
    assert failed.failure.message.startswith("a value of type frame cannot be sent")
    assert "of key 'k'" in failed.failure.message

    class Stuck(str):
        def __reduce__(self) -> Any:
            raise ValueError("stuck")

    failed = failure_of_map(lambda index, item: [(Stuck("x"), 1)])
    assert failed.failure.kind == "BadKeyError"
    assert failed.failure.message.startswith("a key of type Stuck cannot be sent")
    assert "ValueError: stuck" in failed.failure.message


@pytest.mark.parametrize(
    ("kind", "hint"),
    [
        ("map", "map is called with two arguments, as in def map(number, item)"),
        ("reduce", "reduce is called with two arguments, a key and the list of its values"),
        ("combine", "combine is called with two arguments, a key and a list of values"),
    ],
)
def test_a_wrong_signature_gets_a_hint(kind: str, hint: str) -> None:
    def one(value: Any) -> Any:
        return value

    def inner_mistake(key: Any, value: Any) -> Any:
        return one(key, value)  # type: ignore[call-arg]

    def failure(function: Callable[..., Any]) -> str:
        if kind == "reduce":
            return failure_of_reduce(function, [[("x", 1)]]).failure.message
        map = function if kind == "map" else lambda index, item: [("x", 1)]
        combine = function if kind == "combine" else None
        return failure_of_map(map, ["a"] * 10, combine).failure.message

    assert hint in failure(one)
    assert hint not in failure(inner_mistake)


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("mute")


def test_exceptions_with_broken_str_or_huge_message_are_reported() -> None:
    def mute(index: int, item: str) -> Any:
        raise Mute

    assert "__str__ raised RuntimeError" in failure_of_map(mute).failure.message

    def large(index: int, item: str) -> Any:
        raise ValueError("x" * (1 << 21))

    failed = failure_of_map(large)
    assert type(pickle.loads(failed.failure.exception)) is ValueError
    assert len(failed.failure.exception) < 10_000
    assert len(failed.failure.message) < 10_000


def test_exception_cause_is_included_in_message() -> None:
    def map(index: int, item: str) -> Any:
        try:
            int(item)
        except ValueError as error:
            raise LookupError("no number") from error

    message = failure_of_map(map).failure.message
    assert message.startswith("LookupError: no number\n")
    assert "\n  caused by ValueError: invalid literal for int()" in message


def test_error_message_with_lone_surrogate_is_encodable() -> None:
    def map(index: int, item: str) -> Any:
        raise ValueError("\udcff")

    failure_of_map(map).failure.message.encode()


def test_long_records_are_truncated_in_messages() -> None:
    assert format_value("x" * 10_000) == repr("x" * RECORD_CHARACTERS_MAX) + "…"
    assert format_value("short") == "'short'"
    assert len(format_value(list(range(10**6)))) <= RECORD_CHARACTERS_MAX
    assert len(format_value({"k": ["x" * 1000] * 1000})) <= RECORD_CHARACTERS_MAX
    assert "Broken" in format_value(Broken())
    assert format_error(ValueError()) == "ValueError"


def test_pickled_functions_are_loaded_and_pass_check() -> None:
    functions = load_functions(dumps((lambda k, v: [(k, v)], lambda k, vs: vs, None)))
    assert functions.map(1, 2) == [(1, 2)]
    assert functions.reduce(1, [2]) == [2]
    assert functions.combine is None
    with folder() as here:
        assert attempt(CheckWork(), functions, here / "out") == (Checked(), None)


@pytest.mark.parametrize(
    ("pickled", "message"),
    [
        (b"cno_such_module.sub\nf\n.", "need the module 'no_such_module', which is not installed"),
        (b"cjson\nno_such_function\n.", "no_such_function.*different version"),
        (b"csys\nexit\n(I3\ntR.", "SystemExit: 3"),
        (b"cbuiltins\nint\n(Vx\ntR.", "ValueError: invalid literal"),
        (b"", "EOFError"),
        (pickle.dumps(3), "are not \\(map, reduce"),
    ],
    ids=range(6),
)
def test_unloadable_functions_raise_function_error(pickled: bytes, message: str) -> None:
    with pytest.raises(FunctionError, match=message):
        load_functions(pickled)


def test_missing_input_is_retried_but_corrupt_input_is_not(tmp_path: Path) -> None:
    path = tmp_path / "a.txt.gz"
    path.write_bytes(b"\x1f\x8b\x08 no gzip")
    functions = LoadedFunctions(lambda number, line: [], lambda key, values: values, None)
    split = file_split(path)
    packed = msgspec.structs.replace(split, format=TextFormat(compression="gzip"))
    damaged, _ = attempt(WholeWork(packed), functions, tmp_path / "o")
    path.unlink()
    missing, _ = attempt(WholeWork(split), functions, tmp_path / "o")
    assert isinstance(damaged, Failed)
    assert isinstance(missing, Failed)
    assert (damaged.failure.kind, damaged.retry) == ("InputUnreadableError", False)
    assert (missing.failure.kind, missing.retry) == ("InputMissingError", True)


@pytest.mark.parametrize(
    ("error", "retry", "cause"),
    [
        (ValueError("x"), True, "ValueError"),
        (FileNotFoundError(2, "x"), True, "FileNotFoundError"),
        (ConnectionResetError(), True, ""),
        (TimeoutError(), True, ""),
        (OSError(5, "input/output error"), True, ""),
        (MemoryError(), True, ""),
        (NameError("x"), False, "NameError"),
        (SystemExit(3), False, "SystemExit"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_exception_type_determines_whether_attempt_is_retried(
    error: BaseException, retry: bool, cause: str
) -> None:
    def raising(index: int, item: str) -> Any:
        raise error

    def wrapping(index: int, item: str) -> Any:
        try:
            raise error
        except BaseException as inner:
            raise LookupError("outer") from inner

    failed = failure_of_map(raising, ["a"])
    assert failed.retry == retry
    assert failed.suspect is not None
    assert (failed.suspect.phase, failed.suspect.position) == ("map", 0)
    assert failed.suspect.cause == cause
    wrapped = failure_of_map(wrapping, ["a"])
    assert wrapped.retry
    assert wrapped.suspect is not None
    assert wrapped.suspect.cause == ("LookupError" if cause else "")


def test_unwritable_output_error_names_the_folder(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_text("a\n")
    functions = LoadedFunctions(lambda *pair: [pair], lambda key, values: values, None)
    outcome, _ = attempt(MapWork(file_split(path), 2), functions, tmp_path / "gone" / "out")
    assert isinstance(outcome, Failed)
    assert outcome.failure.kind == "ClusterError"
    assert f"the task writes to {tmp_path / 'gone'}." in outcome.failure.message
