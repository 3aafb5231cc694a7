"""The C loops return the same results as the Python loops, or fall back to them."""

from __future__ import annotations

import ctypes
import gc
import os
import pickle
import platform
import runpy
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
from collections import defaultdict
from contextlib import suppress
from enum import IntEnum
from functools import partial
from itertools import chain, islice, repeat
from operator import length_hint
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.execution.shuffle.keys import PRIMES
from map_reduce.util import native

loops: Any = native.compiled
only_compiled = pytest.mark.skipif(
    native.compiled is None, reason="installed without the compiled part"
)


def test_c_extension_is_built_if_compiler_is_available():
    compiler = (sysconfig.get_config_var("CC") or "cc").split()[0]
    headers = Path(sysconfig.get_paths()["include"], "Python.h")
    if not shutil.which(compiler) or not headers.exists():
        pytest.skip(f"there is no {compiler}, or no {headers}")
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        pytest.skip("free-threaded Python has no compiled part")
    assert native.compiled or os.environ.get("MAP_REDUCE_COMPILED") == "0"


@pytest.mark.parametrize(
    "build", ["3.13.1 experimental free-threading build", "3.14.0 free-threading build"]
)
def test_free_threaded_python_does_not_import_c_extension(build, monkeypatch):
    monkeypatch.setattr(sys, "version", f"{build} (main, Oct  7 2025, 12:00:00) [GCC 14.3.0]")
    monkeypatch.delitem(sys.modules, "map_reduce._kernel", raising=False)
    names = runpy.run_path(native.__file__)
    assert "map_reduce._kernel" not in sys.modules
    assert names["compiled"] is None
    assert names["lines_of"](b"a\r\nb") == ["a", "b"]


def test_package_works_without_c_extension():
    program = "from map_reduce.util.native import *; print(compiled, lines_of(b'a\\r\\nb'))"
    output = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "MAP_REDUCE_COMPILED": "0"},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert output.stdout == "None ['a', 'b']\n"


@only_compiled
def test_c_extension_with_mismatched_version_is_ignored():
    program = "import map_reduce._kernel as k; k.VERSION += 1; from map_reduce.util import native; "
    output = subprocess.run(
        [sys.executable, "-c", program + "print(native.compiled, native.lines_of(b'a'))"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert output.stdout == "None ['a']\n"


def outcome_of(function, *given):
    """Return the function's result, or the type and arguments of its exception."""
    try:
        return function(*given)
    except (UnicodeDecodeError, ValueError, TypeError) as error:
        return type(error), error.args


text_bytes = st.lists(
    st.one_of(
        st.sampled_from([b"\n", b"\r\n", b"\r", b"\0", b"\xff", b"\xc3", b"\xed\xa0\x80", b"\x85"]),
        st.text(max_size=5).map(lambda text: text.encode("utf-8", "surrogatepass")),
        st.binary(max_size=3),
    ),
    max_size=12,
).map(b"".join)


@only_compiled
@given(text_bytes)
@example(b"")
@example(b"\n")
@example(b"\r\n\r\n")
@example("\u2028\x0b\x0c\x1c\n".encode())
def test_line_splitting_matches_python_implementation(data):
    assert outcome_of(native.lines_of, data) == outcome_of(native.python_lines_of, data)


ascii_bytes = st.lists(
    st.one_of(
        st.sampled_from([b"\n", b"\r\n", b"\r", b"\0"]),
        st.builds(
            lambda letter, count: bytes([letter]) * count + b"\n",
            st.integers(0, 127),
            st.one_of(st.integers(0, 34), st.integers(494, 514)),
        ),
    ),
    max_size=20,
).map(b"".join)

USES_OF_A_LINE = {
    "drops": lambda line: None,
    "keeps": lambda line: line,
    "hashes": hash,
    "interns": lambda line: sys.intern(line) and None,
    "adds to": lambda line: line + "!",
}


@pytest.mark.long
@only_compiled
@given(ascii_bytes, st.lists(st.sampled_from([*USES_OF_A_LINE]), min_size=1))
@example(b"", ["drops"])
@example(b"long line\nshort\nthe longest one\n\nx", ["drops"])
@example(b"one\ntwo\nsix\n", ["hashes"])
@example(b"one\ntwo\nsix\n", ["keeps"])
@example(b"seldom\nrarely\n", ["interns"])
def test_line_iterator_is_correct_however_lines_are_used(data, names):
    expected = native.python_lines_of(data)
    uses = [USES_OF_A_LINE[names[at % len(names)]] for at in range(len(expected))]
    lines, made = loops.AsciiLines(data), []
    for at, (right, use) in enumerate(zip(expected, uses, strict=True)):
        assert length_hint(lines) == len(expected) - at
        line = next(lines)
        assert line == right
        made.append(use(line))
        del line
    assert (length_hint(lines), [*lines]) == (0, [])
    assert made == [use(right) for right, use in zip(expected, uses, strict=True)]


@only_compiled
def test_line_iterator_reuses_string_object_and_updates_its_length():
    lines = loops.AsciiLines(b"123456.5\n12\n")
    place = id(next(lines))
    # If the first string had been freed, one of these would reuse its address.
    others = [str(number) * 4 for number in range(10, 99)]
    line = next(lines)
    # float() and int() depend on the NUL terminator.
    assert (id(line), float(line), int(line)) == (place, 12.0, 12)
    del others


@only_compiled
@pytest.mark.parametrize("data", ["a\nä".encode(), b"\xff", bytearray(b"a"), "a"])
def test_line_iterator_accepts_only_ascii_bytes(data):
    with pytest.raises((ValueError, TypeError)):
        loops.AsciiLines(data)


@only_compiled
@given(text_bytes)
def test_split_lines_behave_like_normal_strings(data):
    for line in outcome_of(native.lines_of, data):
        if isinstance(line, str):
            same = "".join(list(line))
            assert (line, hash(line), line.isascii()) == (same, hash(same), same.isascii())
            assert line.encode("utf-8", "surrogatepass").decode("utf-8", "surrogatepass") == line


@only_compiled
@given(text_bytes, st.integers(0, 40), st.integers(0, 40), st.integers(0, 3))
def test_newline_count_matches_python_implementation(data, start, length, pad):
    data = b"\n\xff" * (pad * 1000) + data
    start = min(start, len(data))
    end = min(start + length + pad * 1500, len(data))
    for given_ in (data, bytearray(data)):
        found = native.count_line_ends(given_, start, end)
        assert found == native.python_count_line_ends(given_, start, end)


def test_data_consisting_only_of_newlines_is_counted_correctly():
    assert native.count_line_ends(b"\n" * 70_000, 1, 70_000) == 69_999


@only_compiled
@pytest.mark.parametrize("bounds", [(-1, 2), (2, 1), (0, 4), (4, 4)])
def test_newline_count_rejects_out_of_bounds_range(bounds):
    with pytest.raises(ValueError, match="within the data"):
        native.count_line_ends(b"a\nb", *bounds)


@only_compiled
@given(st.data(), st.integers(0, 400))
def test_find_matches_bytes_find(data, pad):
    letters = st.binary(max_size=300).map(
        lambda batch: bytes(b"ab\0\xff"[one % 4] for one in batch)
    )
    text = data.draw(letters.filter(bool).map(lambda batch: batch[:5]))
    given_ = (
        data.draw(letters) + b"-" * pad + data.draw(letters) + data.draw(st.just(text) | letters)
    )
    start = data.draw(st.integers(0, len(given_) + 3))
    assert loops.find(given_, text, start) == given_.find(text, start)


@only_compiled
@pytest.mark.parametrize(("text", "start"), [(b"", 0), (b"a", -1)])
def test_find_rejects_empty_needle(text, start):
    with pytest.raises(ValueError, match="not empty"):
        loops.find(b"abc", text, start)


class Level(IntEnum):
    ONE = 1


class Pair(tuple):
    __slots__ = ()


plain_keys = st.one_of(
    st.text(max_size=2), st.integers(-2, 2), st.binary(max_size=1), st.integers(1 << 62, 1 << 65)
)
keys = st.one_of(
    plain_keys,
    st.tuples(plain_keys),
    st.tuples(plain_keys, plain_keys),
    st.tuples(plain_keys).map(Pair),
    st.frozensets(plain_keys | st.none(), max_size=2),
    st.sampled_from([None, 1.0, True, Level.ONE, (1, None), frozenset(), [1], {}]),
)
values = st.one_of(st.integers(), st.sampled_from([True, 1.5, "a", None, Level.ONE]))
pairs = st.one_of(
    st.tuples(keys, values),
    st.tuples(plain_keys, st.integers()),
    st.sampled_from([("a",), ("a", 1, 2), ["a", 1], Pair(("a", 1)), "ab", None, 7]),
)
lists_of_pairs = st.lists(st.lists(pairs, max_size=5), max_size=8)


def is_plain(key) -> bool:
    if type(key) is tuple:
        return all(map(is_plain, key))
    return type(key) in (str, int, bytes, bool, float) and key == key


def leading(given_, fits) -> int | None:
    for number, pair in enumerate(given_):
        if not (type(pair) is tuple and len(pair) == 2 and fits(*pair)):
            return number
    return None


def fits_group(key, value) -> bool:
    return is_plain(key)


def fits_any(key, value) -> bool:
    if type(key) in (tuple, frozenset, Pair):
        return all(fits_any(part, value) for part in key)
    return is_plain(key) or type(key) is Level


def fits_int(key, value) -> bool:
    return fits_group(key, value) and type(value) is int


@pytest.mark.long
@only_compiled
@given(lists_of_pairs)
def test_append_pairs_stops_at_first_unsupported_pair(lists):
    got: dict = {}
    expected: defaultdict = defaultdict(list)
    for batch in lists:
        stop = leading(batch, fits_group)
        assert loops.append_pairs(got, batch) == stop
        for key, value in batch[:stop]:
            expected[key].append(value)
        assert list(map(repr, got.items())) == list(map(repr, expected.items()))


@pytest.mark.long
@only_compiled
@given(lists_of_pairs, st.sampled_from([None, 1, 10]))
def test_add_pairs_stops_at_first_unsupported_pair(lists, each):
    got: dict = {}
    expected: defaultdict = defaultdict(int)
    for batch in lists:
        stop = leading(batch, fits_int if each is None else fits_any)
        assert loops.add_pairs(got, batch, each) == stop
        for key, value in batch[:stop]:
            expected[key] += value if each is None else each
        assert list(map(repr, got.items())) == list(map(repr, expected.items()))


@only_compiled
@pytest.mark.parametrize("base", [tuple, frozenset])
@pytest.mark.parametrize("method", ["__hash__", "__eq__", "__iter__"])
def test_key_with_overridden_method_is_not_canonical(base, method):
    kind = type("Custom", (base,), {"__hash__": base.__hash__, method: lambda *_: iter(())})
    assert not loops.is_canonical(kind([1]))


@only_compiled
@pytest.mark.parametrize("kind", [tuple, frozenset, Pair])
def test_nested_key_is_canonical_only_if_all_members_are(kind):
    assert loops.is_canonical(kind([1.5, kind("ab")]))
    for member in (None, float("nan"), int, object()):
        assert not loops.is_canonical(kind([1.5, kind([member])]))


def from_all(function, of_dict, given_, *each):
    """Feed all items to the C function, and return the items that it could not handle."""
    odd = []
    rest = iter(given_)
    while type(done := function(of_dict, rest, *each)) is tuple:
        odd += done
    assert done <= len(given_)
    return odd


@pytest.mark.long
@only_compiled
@given(lists_of_pairs, st.sampled_from([None, 1, 10]))
def test_append_from_and_add_from_return_unsupported_pairs(lists, each):
    all_pairs = [pair for batch in lists for pair in batch]
    for fits, function, given_each in (
        (fits_group, loops.append_from, ()),
        (fits_int if each is None else fits_any, loops.add_from, (each,)),
    ):
        got: dict = {}
        expected: dict = {}
        odd = [pair for pair in all_pairs if leading([pair], fits) is not None]
        assert list(map(id, from_all(function, got, all_pairs, *given_each))) == list(map(id, odd))
        for pair in all_pairs:
            if leading([pair], fits) is None and not given_each:
                expected.setdefault(pair[0], []).append(pair[1])
            elif leading([pair], fits) is None:
                expected[pair[0]] = expected.get(pair[0], 0) + (pair[1] if each is None else each)
        assert list(map(repr, got.items())) == list(map(repr, expected.items()))


@only_compiled
def test_iterator_exception_propagates():
    def failing():
        yield "a", 1
        raise KeyError("here")

    for function in (loops.append_from, loops.add_from):
        of_dict: dict = {}
        with pytest.raises(KeyError, match="here"):
            function(of_dict, failing())
        assert of_dict in ({"a": 1}, {"a": [1]})
        with pytest.raises(TypeError, match="iterator"):
            function({}, [("a", 1)])


@only_compiled
@pytest.mark.parametrize("given_", [(("a", 1),), iter([("a", 1)]), None, "ab", {("a", 1): 1}])
def test_pairs_not_in_a_list_are_not_processed(given_):
    assert loops.append_pairs({}, given_) == 0
    assert loops.add_pairs({}, given_) == 0


@only_compiled
def test_add_pairs_stops_if_existing_sum_is_not_an_int():
    sums = {"a": 1.5, "b": True}
    assert loops.add_pairs(sums, [("c", 1), ("a", 1)]) == 1
    assert loops.add_pairs(sums, [("b", 1)]) == 0
    assert sums == {"a": 1.5, "b": True, "c": 1}
    assert loops.append_pairs({"a": ()}, [("a", 1)]) == 0


@only_compiled
@pytest.mark.parametrize("function", ["append_pairs", "add_pairs"])
def test_pair_functions_require_a_dict_and_all_arguments(function):
    with pytest.raises(TypeError, match="dict"):
        getattr(loops, function)([], [])
    with pytest.raises(TypeError, match="arguments"):
        getattr(loops, function)({})


class Meddler:
    """A dict key with a colliding hash, which runs a callback when it is compared."""

    def __init__(self, like, act):
        self.hash = hash(like)
        self.act = act

    def __hash__(self):
        return self.hash

    def __eq__(self, other):
        self.act()
        return False


@pytest.mark.long
@only_compiled
@pytest.mark.parametrize("function", ["append_pairs", "add_pairs"])
def test_clearing_containers_during_key_comparison_does_not_crash(function):
    given_ = [(f"key {number}", 10**6 + number) for number in range(50)]
    of_dict: dict = {}

    def act():
        given_.clear()
        of_dict.clear()
        gc.collect()

    of_dict[Meddler("key 7", act)] = None
    assert getattr(loops, function)(of_dict, given_) is None
    assert of_dict in ({"key 7": 10**6 + 7}, {"key 7": [10**6 + 7]})


@only_compiled
@pytest.mark.parametrize("function", ["append_pairs", "add_pairs", "append_from", "add_from"])
def test_exception_in_key_comparison_propagates(function):
    def act():
        raise KeyboardInterrupt

    given_ = [("a", 1), ("b", 2)]
    of_dict = {Meddler("b", act): None}
    with pytest.raises(KeyboardInterrupt):
        getattr(loops, function)(of_dict, iter(given_) if "from" in function else given_)


class Interrupted(Exception):
    pass


@pytest.fixture
def interrupt():
    """Provide a C callable that raises a signal without running the Python handler immediately."""

    def handle(*_):
        raise Interrupted

    before = signal.signal(signal.SIGTERM, handle)
    library = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)
    yield partial(getattr(library, "raise"), signal.SIGTERM)
    signal.signal(signal.SIGTERM, before)


class Interrupting:
    """A dict key with a colliding hash, which triggers an interrupt when it is compared."""

    def __init__(self, like):
        self.hash = hash(like)

    def __hash__(self):
        return self.hash


@only_compiled
def test_signal_interrupts_long_iterator_of_pairs(interrupt):
    interrupting = filter(None, map(interrupt, [1]))
    sums: dict = {}
    with pytest.raises(Interrupted):
        loops.add_from(sums, chain([("a", 1)], interrupting, repeat(("a", 1), 10**8)), None)
    assert 1 < sums["a"] < 10**6


@only_compiled
def test_signal_interrupts_long_list_of_pairs(interrupt, monkeypatch):
    monkeypatch.setattr(Interrupting, "__eq__", staticmethod(interrupt), raising=False)
    pairs = [("b", 1), *[("a", 1)] * 10**6]
    sums = {Interrupting("b"): 1}
    with pytest.raises(Interrupted):
        loops.add_pairs(sums, pairs)
    assert sums.get("a", 0) < 10**6


@only_compiled
def test_other_threads_run_during_long_iteration():
    ran: list = []
    going_on = threading.Event()
    thread = threading.Thread(target=lambda: (going_on.wait(), ran.append(None)))
    thread.start()
    # This iterator yields pairs for as long as `ran` is empty.
    without_end = map([("a", 1)].__getitem__, iter(ran.__len__, 1))
    going_on.set()
    assert loops.add_from({}, islice(without_end, 10**8), None) < 10**8
    thread.join()


@pytest.mark.long
@only_compiled
@given(lists_of_pairs)
def test_pairs_with_any_keys_are_unzipped_into_keys_and_values(lists):
    keys_in, values_in, keys_from, values_from = [], [], [], []
    expected = []
    for batch in lists:
        stop = leading(batch, lambda key, value: True)
        assert loops.part_pairs(keys_in, values_in, batch) == stop
        done = loops.part_from(keys_from, values_from, iter(batch))
        assert done == (len(batch) if stop is None else (batch[stop],))
        expected += batch[:stop]
    assert list(map(repr, zip(keys_in, values_in, strict=True))) == list(map(repr, expected))
    assert list(map(repr, zip(keys_from, values_from, strict=True))) == list(map(repr, expected))


@only_compiled
@given(
    st.lists(st.one_of(plain_keys, keys), max_size=8),
    st.integers(1, 5),
    st.sampled_from([2, 3, 7, PRIMES[0], PRIMES[-1]]),
)
def test_keys_are_assigned_to_partitions_by_hash(batch, partitions, prime):
    hands = [[] for _ in range(partitions)], [[] for _ in range(partitions)]
    held = list(map(object.__repr__, batch))
    done = loops.deal_out(batch, held, prime, *hands)
    assert done == next((at for at, key in enumerate(batch) if not fits_any(key, 0)), None)
    expected = [[] for _ in range(partitions)], [[] for _ in range(partitions)]
    for key, things in zip(batch[:done], held, strict=False):
        home = hash((key,)) % prime % partitions
        expected[0][home].append(key)
        expected[1][home].append(things)
    assert repr(hands) == repr(expected)


@pytest.mark.long
@only_compiled
@given(
    st.lists(st.tuples(st.one_of(plain_keys, keys), st.lists(st.integers(), max_size=3))),
    st.booleans(),
)
def test_extend_lists_appends_values_to_their_groups(batch, counted):
    batch = [(key, values if counted else [1]) for key, values in batch]
    keys_given, lists = [key for key, _ in batch], [values for _, values in batch]
    stop = next((at for at, key in enumerate(keys_given) if not fits_any(key, 0)), None)
    groups = {"a": [7], 1: [8]}
    expected = {"a": [7], 1: [8]}
    counts = list(map(len, lists)) if counted else None
    assert loops.extend_lists(groups, keys_given, counts, list(chain(*lists))) == stop
    for key, values in batch[:stop]:
        expected.setdefault(key, []).extend(values)
    assert list(map(repr, groups.items())) == list(map(repr, expected.items()))


@only_compiled
@pytest.mark.parametrize(
    ("batch", "counts", "values"),
    [
        (["a"], None, []),
        (["a"], None, [1, 2]),
        (["a"], [2], [1]),
        (["a"], [-1], [1]),
        (["a"], [], [1]),
        (["a"], [1, 1], [1]),
        (["a", "b"], [1, 1], [1, 2, 3]),
    ],
)
def test_extend_lists_rejects_mismatched_lengths(batch, counts, values):
    with pytest.raises(ValueError, match="belong together"):
        loops.extend_lists({}, batch, counts, values)


@only_compiled
@pytest.mark.parametrize(
    ("batch", "held", "prime", "hands"),
    [
        (["a"], [], 7, [[]]),
        (["a"], [1], 7, []),
        (["a"], [1], 0, [[]]),
        (["a"], [1], -7, [[]]),
    ],
)
def test_partitioning_rejects_inconsistent_arguments(batch, held, prime, hands):
    with pytest.raises(ValueError, match="belong together"):
        loops.deal_out(batch, held, prime, hands, [[] for _ in hands])
    with pytest.raises(ValueError, match="belong together"):
        loops.deal_out(["a"], [1], 7, [[]], [[], []])


@only_compiled
def test_non_list_arguments_raise_type_error():
    for call in (
        lambda: loops.deal_out(("a",), [1], 7, [[]], [[]]),
        lambda: loops.deal_out(["a"], [1], 7, [()], [()]),
        lambda: loops.extend_lists({}, ("a",), None, [1]),
        lambda: loops.extend_lists({}, ["a"], (1,), [1]),
        lambda: loops.extend_lists([], ["a"], None, [1]),
        lambda: loops.part_pairs((), [], []),
    ):
        with pytest.raises(TypeError):
            call()


@only_compiled
def test_reference_counts_are_unchanged():
    key, value, big = "a key of its own", object(), 1 << 70
    lists = [[(key, value)], [(key, big), (key, big)], [("other", big), None, (key, big)]]
    held = [sys.getrefcount(thing) for thing in (key, value, big)]
    for _ in range(1000):
        groups: dict = {}
        sums: dict = {}
        for batch in lists:
            loops.append_pairs(groups, batch)
            loops.add_pairs(sums, batch)
            loops.add_pairs(sums, batch, big)
            from_all(loops.append_from, groups, batch)
            from_all(loops.add_from, sums, batch)
            loops.part_pairs([], [], batch)
            from_all(lambda *given_: loops.part_from([], [], given_[1]), {}, batch)
        loops.deal_out([key, 1.5], [value, big], 7, [[], []], [[], []])
        loops.extend_lists({"a": []}, ["a", key, 1.5], [1, 2, 1], [value, big, value, big])
        loops.extend_lists({}, [key, "b"], None, [value, big])
        outcome_of(loops.extend_lists, {}, [key, "b"], [1, 5], [value, big])
        native.lines_of(b"a\n\xc3\xa4\nb")
        outcome_of(native.lines_of, b"a\n\xff\n")
        outcome_of(native.count_line_ends, b"a", 0, 2)
    del groups, sums
    assert [sys.getrefcount(thing) for thing in (key, value, big)] == held


@pytest.mark.long
@only_compiled
def test_c_functions_leak_no_memory():
    import tracemalloc

    def work():
        for _ in range(200):
            native.lines_of(b"line of text\r\n\xc3\xa4\n" * 10)
            outcome_of(native.lines_of, b"line of text\n\xff" * 10)
            assert len([*islice(loops.AsciiLines(b"line of text\n" * 10), 5)]) == 5
            loops.append_pairs({}, [(str(n), n) for n in range(100)])
            loops.add_pairs({}, [(str(n), 1 << 80) for n in range(100)] * 2)

    work()
    tracemalloc.start()
    try:
        work()
        before, _ = tracemalloc.get_traced_memory()
        work()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 10_000


hard_texts = st.text(alphabet="ab\0é漢😀\ud800", max_size=12)
numbers = st.one_of(
    st.integers(), st.integers(-300, 70_000), st.floats(allow_nan=False), st.none(), st.booleans()
)
dumped = st.one_of(
    *[hard_texts, st.binary(), numbers, st.lists(numbers), st.lists(numbers).map(tuple)],
    *[st.sampled_from(["a" * 255, "é" * 128, b"a" * 256, Level.ONE, {1}, ["a"], [[]], 1j])],
)


@pytest.mark.long
@only_compiled
@given(st.lists(st.lists(dumped, max_size=9), min_size=1, max_size=3).map(tuple))
@example(([-(2**31), 2**31, 2**31 - 1, -(2**63), 2**63 - 1, 255, 256, 65535, 65536, -1],))
def test_dump_lists_round_trips_or_falls_back_to_pickle(lists):
    data = loops.dump_lists(lists)
    if data is None:
        odd = (Level, set, complex)
        items = [item for batch in lists for item in batch]
        inside = [part for item in items if type(item) in (list, tuple) for part in item]
        assert any(
            type(item) in odd or (type(item) is int and not -(2**63) <= item < 2**63)
            for item in chain(items, inside)
        ) or any(type(part) in (str, list) for part in inside)
    else:
        assert repr(pickle.loads(data)) == repr(loops.load_lists(data)) == repr(lists)


# Favour pickle opcodes, so that more of the corrupted pickles can be parsed to the end.
signs = st.one_of(st.integers(0, 255), st.sampled_from([*b"](e)t.NKMJ\x85\x86\x87\x88"]))


@pytest.mark.long
@only_compiled
@given(st.lists(st.lists(dumped, max_size=9), min_size=1, max_size=3).map(tuple), st.data())
def test_corrupt_lists_load_as_with_pickle_or_fall_back(lists, draws):
    data = bytearray(loops.dump_lists(lists) or pickle.dumps(lists, 5))
    # Leave the header intact, since pickle validates it.
    for _ in range(draws.draw(st.integers(1, 3))):
        data[draws.draw(st.integers(11, len(data) - 1))] = draws.draw(signs)
    with suppress(UnicodeDecodeError):
        # Corruption can put a STOP opcode in the first half.
        for part in (data, data[: len(data) // 2]):
            found = loops.load_lists(bytes(part))
            assert found is None or repr(found) == repr(pickle.loads(data))


@only_compiled
def test_equal_ints_share_one_object_after_loading():
    numbers_ = [70_000 + number % 50 for number in range(1_000)]
    (found,) = loops.load_lists(loops.dump_lists((numbers_,)))
    assert found == numbers_
    assert len(set(map(id, found))) == 50
    different = list(range(300, 9_000))
    assert loops.load_lists(loops.dump_lists((different, numbers_))) == (different, numbers_)


@only_compiled
def test_equal_ints_share_one_object_after_many_distinct_ints():
    documents = list(range(300, 30_000))
    (found,) = loops.load_lists(loops.dump_lists(([documents[:] for _ in range(8)],)))
    assert found == [documents] * 8
    assert all(one is other for one, other in zip(found[0], found[-1], strict=True))


@pytest.mark.long
@only_compiled
@given(st.lists(st.one_of(st.text(alphabet="ab\0é\xff", max_size=12), hard_texts), max_size=40))
def test_sort_pairs_sorts_latin_1_keys_and_leaves_others_unchanged(keys_):
    sorted_, numbers_ = keys_[:], list(range(len(keys_)))
    if loops.sort_pairs(sorted_, numbers_):
        order = sorted(range(len(keys_)), key=keys_.__getitem__)
        assert (numbers_, sorted_) == (order, sorted(keys_))
    else:
        assert (numbers_, sorted_) == (list(range(len(keys_))), keys_)
        assert any(letter > "\xff" for key in keys_ for letter in key)


@given(st.lists(st.one_of(keys, values)), st.sampled_from([list, tuple, iter]))
def test_kinds_of_returns_the_set_of_value_types(values_, form):
    assert native.kinds_of(form(values_)) == set(map(type, form(values_)))


@only_compiled
def test_joined_concatenates_lists_and_returns_none_for_tuples():
    assert loops.joined([[1], [], ["a", None]]) == [1, "a", None]
    assert loops.joined([]) == []
    assert loops.joined([[1], (2,)]) is None


@pytest.mark.long
@only_compiled
@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc" or "LD_PRELOAD" in os.environ,
    reason="this is about the malloc of glibc",
)
def test_keeping_freed_memory_reduces_page_faults():
    program = """if True:
        import resource, sys
        from map_reduce.util.native import compiled
        compiled.keep_freed(int(sys.argv[1]))
        for number in range(4):
            if number == 1:
                before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            blocks = [b"x" * (20 << 20) for _ in range(3)]
            del blocks
        print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
    """
    faults = [
        int(subprocess.check_output([sys.executable, "-c", program, str(most)]))
        for most in (1 << 20, 128 << 20)
    ]
    assert faults[1] < faults[0] / 10


@only_compiled
def test_reference_counts_of_list_items_are_unchanged():
    key, value = "".join(["ke", "y"]), ["value"]
    held = [sys.getrefcount(thing) for thing in (key, value)]
    for _ in range(100):
        loops.joined([[key, value], [value]])
        loops.kinds_of([key, value, key])
        loops.sort_pairs([key, "b", key], [value, value, None])
        loops.sort_pairs([key, 1], [value, value])
        loops.dump_lists(([key, "é"], [1, 2.0], [(1, 2), value]))
        loops.take_results({}, loops.dump_lists(([key, "b"], [[1], (70_000,)])), 0)
    assert [sys.getrefcount(thing) for thing in (key, value)] == held
