"""Which nodes read a file themselves, and when the script sends it."""

import gzip
import os
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from map_reduce import Csv, Options, ServerInterface
from map_reduce.client.checks.function_check import FunctionCheck
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import growing_files, text_splits, upload_policy
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.splitter import FileReaders, InputSplitter
from map_reduce.errors import ConfigError, InputMissingError, Unreachable
from map_reduce.messages import BlockRef, BlockText, FileText, FileTexts, get_split_bytes
from map_reduce.messages.identifiers import Address, Member
from map_reduce.readers.storage.local import has_split_files
from map_reduce.server.shared_files import check_files
from map_reduce.session.local_cluster import LocalCluster


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "a.txt"
    path.write_bytes(b"a line\n" * 100)
    return path


class Hosts:
    """A fake session with one node per letter.

    D: shares the script's device. M: has mounted the disk. L: lacks the file. S: does not respond.
    A lowercase letter is a node without slots.
    """

    is_embedded = uses_engine = is_quiet = False

    def __init__(self, letters):
        self.letters = letters
        self.peers = self
        self.notices = set()
        self.last_members = tuple(Member(Address("host", n + 1), 1) for n in range(len(letters)))
        self.loop_capacities = {
            member: SimpleNamespace(slots=letter.isupper(), gpus=0)
            for member, letter in zip(self.last_members, letters, strict=True)
        }

    def with_retries(self, call):
        return call()

    def listed_members(self):
        return self.last_members

    def request(self, address, message, kind):
        letter = self.letters[address.port - 1].upper()
        if letter == "S":
            raise Unreachable("no answer")
        change = {"D": {}, "M": {"device": -1}, "L": {"path": "missing"}}[letter]
        stamps = [replace(stamp, **change) for stamp in message.files]
        return check_files(stamps, on_any_device=False)

    def split(self, data, **flags):
        def put(data):
            return BlockRef("block", len(data), b"")

        check = FunctionCheck(self, "job", None, Options())
        splitter = InputSplitter(
            self, 2, put, lambda: None, counter=check, is_awaited=True, **flags
        )
        return splitter.split([describe_input(data)])

    def readers_of(self, path, **flags):
        split = self.split(path, **flags)
        assert {*map(type, split.splits)} == {FileText if split.readers else BlockText}
        return "".join(self.letters[member.address.port - 1] for member in split.readers)


@pytest.mark.parametrize(
    ("hosts", "readers", "with_cache"),
    [
        ("DDD", "DDD", "DDD"),
        ("DDS", "DD", "DD"),
        ("MMM", "MMM", ""),
        ("DDL", "DD", ""),
        ("DMMLS", "DMM", ""),
        ("DLL", "", ""),
        ("DL", "", ""),
        ("ddL", "", ""),
        ("SS", "", ""),
    ],
)
def test_nodes_read_file_directly_if_most_have_it_and_caching_allows(
    path, hosts, readers, with_cache
):
    assert Hosts(hosts).readers_of(path) == readers
    assert Hosts(hosts).readers_of(path, stable=True) == with_cache


def test_mounted_file_gets_same_splits_as_uploaded_file(path, monkeypatch):
    monkeypatch.setattr(text_splits, "BLOCK_BYTES_MIN", 100)
    path.write_bytes(b"id,text\n" + b'1,"two\nlines"\n' * 100)

    def cut(hosts):
        splits = Hosts(hosts).split(Csv(path)).splits
        return [(one.start, get_split_bytes(one), one.first_line, one.format) for one in splits]

    assert Hosts("MMM").readers_of(Csv(path))
    assert len(cut("MMM")) > 1
    assert cut("MMM") == cut("LLL")


def test_compressed_file_is_uploaded_if_results_can_depend_on_splits(path):
    path.write_bytes(gzip.compress(path.read_bytes()))
    assert not Hosts("MMM").readers_of(path)
    assert Hosts("MMM").readers_of(path, hides_splits=True)


def test_file_is_uploaded_if_nodes_cannot_decompress_it(path, monkeypatch):
    def refuse(session, needs):
        raise ConfigError("no node has lz4")

    monkeypatch.setattr(upload_policy, "require_modules", refuse)
    assert not Hosts("MMM").readers_of(path)


def test_upload_of_large_file_is_reported_once(path, monkeypatch, capsys):
    hosts = Hosts("DLL")
    hosts.readers_of(path)
    assert not capsys.readouterr().err
    monkeypatch.setattr(upload_policy, "NOTICE_BYTES_MIN", 700)
    hosts.readers_of(path)
    hosts.readers_of(path)
    [line] = capsys.readouterr().err.splitlines()
    for words in ("sends 700 ", "a.txt", "2 of 3 nodes", "host:2"):
        assert words in line


def test_another_file_with_the_same_inode_size_and_mtime_is_not_read(path):
    plan = plan_file_splits(describe_input([shutil.copy(path, path.with_stem("b")), path]), 1)
    split = FileTexts.of([*plan.texts()])
    assert has_split_files(split)
    status = path.stat()
    path.write_bytes(b"others\n" * 100)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert not has_split_files(split)
    seen = check_files([replace(stamp, device=-1) for stamp in plan.stamps], on_any_device=False)
    assert not seen.all_seen
    assert not seen.on_other_device


@pytest.fixture(scope="module")
def on_two_nodes():
    with (
        LocalCluster(2, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        yield server


@pytest.mark.long
@pytest.mark.parametrize("is_same_file", [True, False])
def test_node_reads_its_own_copy_of_file_only_if_fingerprint_matches(
    on_two_nodes, path, monkeypatch, is_same_file
):
    find = InputSplitter._find_readers
    monkeypatch.setattr(
        InputSplitter, "_find_readers", lambda *given: FileReaders(find(*given).nodes[:1], True)
    )
    if not is_same_file:
        monkeypatch.setattr(
            "map_reduce.client.inputs.files.growing_files.file_fingerprint", lambda *_: 1
        )
    lines = on_two_nodes.read([path] * 4, options=Options(backups=False))
    parents = lines.map(lambda line: os.getppid()).collect()
    assert len(parents) == 400
    assert len(set(parents)) == (2 if is_same_file else 1)


@pytest.mark.long
def test_shared_file_is_uploaded_only_for_background_jobs(on_two_nodes, path, monkeypatch):
    sent = []
    monkeypatch.setattr(growing_files, "file_identity", lambda status: (0, status.st_ino))
    monkeypatch.setattr(upload_policy, "report_upload", lambda *given: sent.append(given))
    lines = on_two_nodes.read(path)
    assert lines.count() == 100
    lines.save(path.with_name("saved.txt"))
    assert not sent
    runs = [lines.start(), lines.start(save_as="text")]
    job = on_two_nodes.startup(path, lambda key, line: [(0, 1)], lambda key, ones: sum(ones))
    path.unlink()
    assert len(sent) == 3
    assert [run.count() for run in runs] == [100, 100]
    assert job.result() == {0: 100}


@pytest.mark.long
@pytest.mark.parametrize("name", ["a.txt", "*.txt"])
def test_missing_file_error_says_only_local_machine_was_searched(on_two_nodes, tmp_path, name):
    missing = str(tmp_path / name)
    with pytest.raises(InputMissingError, match=r"no file.*Only this script's machine"):
        on_two_nodes.read(missing).count()
    with pytest.raises(InputMissingError, match=r"no file.*Only this script's machine"):
        on_two_nodes.startup(missing, lambda key, line: [], lambda key, values: 0)
