"""The documented limits match the code, and oversized input is rejected early."""

from __future__ import annotations

import gzip
import inspect
import os
import re
import resource
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from raw_pyro import CALL, INVOKE, PING_REQUEST, TOKEN, RawClient

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.client.inputs.splitter import InputSplitter, SplitInput
from map_reduce.client.server_interface import ServerInterface
from map_reduce.counters import NAME_CHARACTERS_MAX, counter
from map_reduce.dht.ring.view import MEMBERS_MAX, MembershipView
from map_reduce.dht.transport import wire
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import ConnectionLimits
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    CounterError,
    FunctionError,
    InputError,
    InputTypeError,
    InputUnreadableError,
)
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Csv, JsonArray
from map_reduce.job import Job, Options
from map_reduce.messages import (
    BAD_RECORDS_KEPT_MAX,
    COUNTERS_MAX,
    SPEC_BYTES_MAX,
    Done,
    FileText,
    GetJob,
    Request,
    TextFormat,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.readers.csv.rows import ROW_BYTES_MAX, ROW_LINES_MAX
from map_reduce.readers.json.array import ITEM_CHARACTERS_MAX
from map_reduce.readers.split_reader import NESTING_DEPTH_MAX
from map_reduce.scheduling.jobs.partitioning import PARTITIONS_MAX
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.long_poll import HOLDS_MAX, LongPolls
from map_reduce.shipping.functions import FUNCTIONS_BYTES_MAX, pickle_functions

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
ROWS = dict(re.findall(r"^\| (.+?) \| (.+?) \| ", PAGE.read_text(encoding="utf-8"), re.MULTILINE))
TRANSPORT = inspect.signature(PyroTransport).parameters


@pytest.mark.parametrize(
    ("what", "numbers"),
    [
        ("functions, with the variables that they use", [FUNCTIONS_BYTES_MAX >> 20]),
        ("files and splits of a job", [SPEC_BYTES_MAX >> 20]),
        ("partitions of the keys", [PARTITIONS_MAX]),
        ("a row of CSV over several lines", [ROW_BYTES_MAX >> 20, ROW_LINES_MAX]),
        ("an item of a JSON array", [ITEM_CHARACTERS_MAX >> 20]),
        ("archives in archives", [NESTING_DEPTH_MAX]),
        ("counters of a job", [COUNTERS_MAX, NAME_CHARACTERS_MAX]),
        ("bad records in `job.skipped`", [BAD_RECORDS_KEPT_MAX]),
        (
            "connections to a node",
            [
                TRANSPORT["request_handlers_max"].default,
                TRANSPORT["bulk_handlers_max"].default,
                ConnectionLimits.at(Address("10.0.0.1", 1)).connections_per_address_max,
            ],
        ),
        ("clients that wait at a node", [HOLDS_MAX]),
        ("nodes that know each other", [MEMBERS_MAX]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_documented_limit_matches_code(what: str, numbers: list[int]) -> None:
    documented = [int(text.replace(",", "")) for text in re.findall(r"\d[\d,]*", ROWS[what])]
    assert documented[: len(numbers)] == numbers


@contextmanager
def at_most(mib: int) -> Iterator[None]:
    """Limit this process to ``mib`` MiB of additional memory."""
    if not hasattr(os, "sched_getaffinity"):  # macOS does not enforce such limits
        yield
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    taken = psutil.Process().memory_info().vms
    resource.setrlimit(resource.RLIMIT_AS, (taken + (mib << 20), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def read(source: Any) -> None:
    """Read an input as one worker process does."""
    for split in plan_file_splits(describe_input(source), 1).splits:
        for _ in read_batches(split, None):
            pass


def long(path: Path, first: str, repeated: str, size: int) -> Path:
    """Write a gzip file that expands to about ``size`` bytes, by repeating one compressed MiB."""
    part = gzip.compress((repeated * ((1 << 20) // len(repeated))).encode())
    path.write_bytes(gzip.compress(first.encode()) + part * (size >> 20))
    return path


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface(slots=1, quiet=True) as made:
        yield made


def same(key: Any, value: Any) -> list[tuple[Any, Any]]:
    return [(key, value)]


def first(key: Any, values: list[Any]) -> Any:
    return values[0]


def deep(value: Any) -> Any:
    for _ in range(100_000):
        value = type(value)([value])
    return value


@pytest.mark.timeout(20)
def test_oversized_functions_are_rejected_before_copying() -> None:
    large = bytes(FUNCTIONS_BYTES_MAX)  # Zeroed pages use no memory until they are written.

    def looks_up(key: int, value: int) -> list[tuple[int, int]]:
        return [(key, large[value])]

    with at_most(100), pytest.raises(FunctionError, match="take more than 4096 MiB"):
        pickle_functions(Job(looks_up, first))


@pytest.mark.long
@pytest.mark.timeout(20)
def test_oversized_file_list_is_rejected_before_job_starts(
    server: ServerInterface, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 1 << 26
    file = FileText("/data/a-folder/a-file.csv", 0, size, 0, size, 1 << 60, TextFormat())
    many = SplitInput((file,) * 1_000_000, (), 0)
    monkeypatch.setattr(InputSplitter, "split", lambda self, sources: many)
    with at_most(500), pytest.raises(InputError, match="1000000 files and splits takes"):
        server.startup(["a"], same, first)


@pytest.mark.long
@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    ("line", "size"),
    [(999 * "a" + "\n", ROW_BYTES_MAX + (2 << 20)), ("\n", ROW_LINES_MAX + (1 << 20))],
    ids=["bytes", "lines"],
)
def test_unterminated_csv_row_is_rejected_at_size_limit(
    tmp_path: Path, line: str, size: int
) -> None:
    path = long(tmp_path / "a.csv", 'a,b\n1,2\n3,"', line, size)
    with at_most(1000), pytest.raises(InputUnreadableError, match=r"line 3 .* within 64 MiB or"):
        read(Csv(path))


@pytest.mark.slow
@pytest.mark.timeout(20)
def test_unterminated_csv_row_is_not_uploaded(tmp_path: Path) -> None:
    path = long(tmp_path / "a.csv", 'a,b\n1,2\n3,"', "a line\n", ROW_BYTES_MAX + (9 << 20))
    with at_most(300), pytest.raises(InputUnreadableError, match="not end within 64 MiB"):
        for _ in read_file_blocks(describe_input(Csv(path)), 1):
            pass


@pytest.mark.slow
@pytest.mark.timeout(20)
def test_unterminated_json_array_item_is_rejected_at_size_limit(tmp_path: Path) -> None:
    path = long(tmp_path / "a.json", '[1, "', "a", ITEM_CHARACTERS_MAX + (2 << 20))
    with at_most(1000), pytest.raises(InputUnreadableError, match=r"item 1 .* not end within 268"):
        read(JsonArray(path))


def test_archive_nesting_depth_is_limited(tmp_path: Path) -> None:
    data = b"a\n"
    for _ in range(NESTING_DEPTH_MAX):
        data = gzip.compress(data)
    path = tmp_path / "a.gz"
    path.write_bytes(data)
    read(path)
    path.write_bytes(gzip.compress(data))
    with at_most(100), pytest.raises(InputUnreadableError, match="more than 8 times"):
        read(path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("made", "error"),
    [
        (lambda key, value: [(1, deep([]))], BadPairError),
        (lambda key, value: [(deep(()), 1)], BadKeyError),
    ],
    ids=["value", "key"],
)
def test_too_deeply_nested_keys_values_and_items_are_rejected(
    server: ServerInterface, made: Any, error: type
) -> None:
    with pytest.raises(error, match="deep"):
        server.startup(["a"], made, first).result()
    with pytest.raises(InputTypeError, match="nested too deeply"):
        server.startup([deep([])], same, first)


def names_without_end(key: int, value: int) -> Iterator[tuple[int, int]]:
    for number in range(1 << 62):
        counter(f"name {number}").add()
        yield 0, number


@pytest.mark.long
@pytest.mark.timeout(20)
def test_counters_per_job_are_limited(server: ServerInterface) -> None:
    options = Options(memory_mb_max=128)
    with pytest.raises(CounterError, match=r"'name 100'.* one counter too many"):
        server.startup([1], names_without_end, first, options=options).result()


@contextmanager
def in_use_at_most(mib: int) -> Iterator[None]:
    """Assert that RSS grows by less than ``mib`` MiB. Threads reserve far more virtual memory."""
    process = psutil.Process()
    before = process.memory_info().rss
    yield
    assert process.memory_info().rss - before < mib << 20


@pytest.mark.long
@pytest.mark.timeout(30)
def test_open_connections_per_node_are_limited() -> None:
    most = TRANSPORT["request_handlers_max"].default
    with closing(PyroTransport(TOKEN)) as node, ExitStack() as opened, in_use_at_most(50):
        address = node.listen(Address("127.0.0.1", 0))
        node.serve(lambda request: Done())
        for _ in range(most + 20):
            raw_client = opened.enter_context(closing(RawClient(address)))
            raw_client.handshake()
        raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
        assert wire.decode_reply(raw_client.receive()[25:]) == Done(), "the last one is answered"
        assert len(node._daemons[0].transportServer._served) <= most


@pytest.mark.timeout(20)
def test_long_polls_per_node_are_limited() -> None:
    holds = LongPolls(
        ChangeListeners(), lambda message: False, lambda name: False, holds_max=HOLDS_MAX
    )
    question = Request("", None, GetJob("a job", hold_s=1.0))
    with in_use_at_most(20):
        held = [holds.try_hold(question) for _ in range(10 * HOLDS_MAX)]
    assert [hold is not None for hold in held].count(True) == HOLDS_MAX


@pytest.mark.long
@pytest.mark.timeout(20)
def test_membership_view_size_is_limited() -> None:
    view = MembershipView(Member(Address("node", 1), 1))
    with in_use_at_most(20):
        view.learn(Member(Address("node", port), 1) for port in range(2, 20 * MEMBERS_MAX))
    assert len(view.list_live_members()) == MEMBERS_MAX
    assert view.is_full
