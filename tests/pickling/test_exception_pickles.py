"""Exceptions and skipped records reach the script with as many of their parts as possible."""

import dataclasses
import io
import pickle
import threading

import pytest
from fake_processes import Unloadable

from map_reduce.pickling import exceptions, own_objects, skipped_records
from map_reduce.pickling.exceptions import pickle_exception
from map_reduce.pickling.skipped_records import SkippedRecord


class Refused(Exception):
    def __init__(self, *arguments, code):
        super().__init__(*arguments)
        self.code = code


class Delegating(Refused):
    def __getattr__(self, name):
        raise AttributeError(name)


class Custom(Exception):
    def __reduce__(self):
        return self.args


def send(error):
    return pickle.loads(pickle_exception(error))


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (Refused("a", code=[1]), {"code": [1]}),
        (Custom(Custom, ("a",)), {}),
        (Custom(Custom, ("a",), None), {}),
        (Custom(Custom, ("a",), {"code": 2}), {"code": 2}),
    ],
)
def test_exception_keeps_attributes_and_chain(error, attributes):
    error.__cause__ = OSError(2, "missing", "file")
    error.__context__ = Refused(code=lambda: 3)
    error.__suppress_context__ = False
    copy = send(error)
    assert (type(copy), copy.args, vars(copy)) == (type(error), ("a",), attributes)
    assert (copy.__cause__.filename, copy.__context__.code()) == ("file", 3)
    assert not copy.__suppress_context__


def test_only_unsendable_parts_are_omitted():
    medium = bytes(exceptions.PART_BYTES_MAX)
    assert send(Refused(code=medium)).code == medium
    for part in (threading.Lock(), Unloadable(), bytes(exceptions.BYTES_MAX)):
        error = Refused([1], part, code=part)
        vars(error).update(small=2, medium=medium)
        error.__context__ = Delegating(code=part)
        error.__context__.small = 3
        copy = send(error)
        assert (copy.args[0], type(copy.args[1]), vars(copy)) == ([1], str, {"small": 2})
        assert vars(copy.__context__) == {"code": None, "small": 3}


def test_partial_pickle_omits_context_that_is_not_displayed():
    error = Refused(code=threading.Lock())
    error.__context__ = KeyError()
    for cause, is_suppressed in ((None, True), (OSError(), False)):
        error.__cause__ = cause
        error.__suppress_context__ = is_suppressed
        copy = send(error)
        assert (repr(copy.__cause__), copy.__context__) == (repr(cause), None)
        assert copy.__suppress_context__ == is_suppressed


def test_exception_is_never_sent_as_an_exit_or_another_type():
    assert pickle_exception(SystemExit(1)) == b""
    assert type(send(Custom(KeyError, ()))) is Custom


def test_inline_attempt_passes_its_latest_original_errors_once(monkeypatch):
    monkeypatch.setattr(own_objects, "_errors", {})
    errors = [*map(ValueError, range(own_objects.ERRORS_MAX + 1)), SystemExit()]
    with own_objects.tracking_original_errors() as raised:
        linked = [own_objects.link_error(error, pickle.dumps(1)) for error in errors]
    assert own_objects.link_error(ValueError(), b"data") == b"data"
    assert (raised, pickle.loads(linked[1])) == (errors, 1)
    assert [*map(own_objects.pop_original_error, linked)] == [None, *errors[1:-1], None]
    assert own_objects.pop_original_error(linked[1]) is None


def test_skipped_records_are_read_back_without_their_module(sandbox):
    first = SkippedRecord(1, "key", 1.0, "file\udcff", 0, "map", "KeyError", "KeyError: a")
    item = sandbox.load("rules", "class Item: size = 2").Item()
    shared = dataclasses.replace(first, record=item, source=item, key=Unloadable())
    file = io.BytesIO()
    for record in (first, shared, dataclasses.replace(first, source=threading.Lock())):
        skipped_records.write_record(file, record)
    file.seek(0)
    sandbox.move()
    frames = iter(lambda: skipped_records.read_frame(file), b"")
    one, two, three = (skipped_records.decode_frame(frame, pickle.loads) for frame in frames)
    assert repr(one) == repr(first)
    assert (two.record.size, two.source, two.key) == (2, two.record, None)
    assert three == dataclasses.replace(first, source=None)
