"""The C extension writes the same lines as Python, and reports results that are invalid lines."""

from __future__ import annotations

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.execution.outputs import result_writer
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages import Failed, WholeWork

TEXTS = st.one_of(
    st.sampled_from(["", "a", "bc", "é", "\udc80"]),
    st.sampled_from(["a", "with\nend", "with\rreturn", "\ud800", 7, None, b"bytes"]),
)


class Text(str):
    """A subclass of ``str``, to cover results that are not exactly of that type."""


RESULTS = st.one_of(
    st.lists(st.sampled_from(["", "a", "bc", "é"]), max_size=3),
    st.lists(TEXTS, max_size=3),
    TEXTS,
    st.lists(st.sampled_from(["a", "b\nc"]), max_size=2).map(tuple),
    st.sampled_from([Text("own"), [Text("own"), "a"], {"a": 1}, {1}, 5]),
    st.sampled_from([ZeroDivisionError("that one"), StopIteration(), ConnectionError("lost")]),
)


@pytest.fixture(autouse=True, scope="module", params=["compiled", "in Python"])
def few(request, loops: None):
    # Depends on ``loops``, which patches the same names, so that this patch is undone first.
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "in Python":
            patch_everywhere(patch, compiled=None)
        patch.setattr("map_reduce.execution.reduce.reducer.FIRST_CHECK_KEYS", 5)
        yield


def saved(reduce, keys, careful=False, sorts=True):
    """Run a task that saves its results as lines, and return its output or failure.

    With ``careful``, the task processes one key at a time.
    """
    functions = assemble(lambda index, key: [(key, index)], reduce, None, sorts, False, "lines")
    with folder() as here:
        tracker = ProgressTracker((lambda *noted: None) if careful else None)
        work = WholeWork(items_split(list(keys)))
        outcome, path = attempt(work, functions, here / "out", None, tracker, careful)
        if isinstance(outcome, Failed):
            assert path is None
            return outcome
        part = outcome.part
        data = part.inline if path is None else path.read_bytes()
        assert outcome.counts.records_out == part.records
        return part.records, data, part.form


@pytest.mark.long
@given(st.lists(RESULTS, max_size=12), st.booleans())
def test_c_extension_and_python_write_identical_lines(wanted, again):
    mutable = []

    def reduce(key, values):
        result = wanted[key]
        if isinstance(result, Exception):
            raise type(result)(*result.args)
        if again and type(result) is list:
            mutable[:] = result
            return mutable
        return result

    got, expected = (saved(reduce, range(len(wanted)), careful) for careful in (False, True))
    if isinstance(expected, Failed):
        assert isinstance(got, Failed)
        assert got.retry == expected.retry
        assert got.failure.kind == expected.failure.kind
        # A reused list may have been mutated by the time that the error is reported.
        if not again:
            assert got.suspect == expected.suspect
            assert got.failure.message == expected.failure.message
        else:
            assert got.suspect.position == expected.suspect.position
    else:
        assert got == expected


def test_line_break_in_result_raises_error_naming_the_key():
    got = saved(lambda key, values: [f"line {key}", "a\nb" if key == 4 else "c"], range(9))
    assert isinstance(got, Failed)
    for part in ("OutputError", "it contains a line break", "in reduce, at key 4", "a\\nb"):
        assert part in got.failure.message


def test_large_line_output_is_written_completely_in_chunks(monkeypatch):
    monkeypatch.setattr("map_reduce.execution.shuffle.serialization.PIECE_BYTES", 64)
    monkeypatch.setattr(result_writer, "INLINE_BYTES_MAX", 100)
    records, data, form = saved(lambda key, values: [f"{key:03}"] * (key % 3), range(200))
    assert data == b"".join(b"%03d\n" % key * (key % 3) for key in range(200))
    assert (records, form) == (200, "lines")
