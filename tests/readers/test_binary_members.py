"""With ``unpack=True``, each member of an archive is a record of bytes."""

import gzip
import io
import random
import tarfile
import zipfile

import pytest
from reader_helpers import records, records_of

from map_reduce import WholeFiles
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.stable.file_splits import plan_stable_splits
from map_reduce.errors import InputUnreadableError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


def pack(files, packing):
    buffer = io.BytesIO()
    if packing == "zip":
        with zipfile.ZipFile(buffer, "w") as archive:
            for name, data in files.items():
                archive.writestr(name, data)
    else:
        with tarfile.open(fileobj=buffer, mode="w" + packing.removeprefix("tar")) as archive:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


FILES = {
    "a.png": b"\x89PNG\r\n" + random.Random(0).randbytes(300_000),
    "a.txt": b"\xef\xbb\xbfcat\r\n",
    "deep/b.png": b"",
    "b.json.gz": gzip.compress(b"{}"),
    "b.npz": pack({"x.npy": b"x"}, "zip"),
}

each_packing = pytest.mark.parametrize("packing", ["zip", "tar", "tar:gz", "tar:xz"])


@pytest.fixture
def shard(tmp_path):
    return tmp_path / "shard"


def members_of(path, **options):
    return WholeFiles(path, binary=True, unpack=True, **options)


@each_packing
@pytest.mark.parametrize(
    ("pattern", "names"), [(None, [*FILES]), ("*.png", ["a.png", "deep/b.png"])]
)
def test_members_are_returned_as_raw_bytes(shard, packing, pattern, names):
    shard.write_bytes(pack(FILES, packing))
    found = records(members_of(shard, members=pattern), shard.parent)
    assert found == [(f"{shard}/{name}", FILES[name]) for name in names]


@each_packing
def test_empty_archive_has_no_records(shard, packing):
    shard.write_bytes(pack({}, packing))
    assert records(members_of(shard), shard.parent) == []


def test_without_unpack_an_archive_is_one_record(shard):
    shard.write_bytes(pack(FILES, "tar"))
    found = records(WholeFiles(shard, binary=True), shard.parent)
    assert found == [(str(shard), shard.read_bytes())]


@pytest.mark.parametrize(
    "data", [b"", FILES["a.png"][:600], gzip.compress(b"text", mtime=0)], ids=len
)
def test_unpack_rejects_files_that_are_not_archives(shard, data):
    shard.write_bytes(data)
    with pytest.raises(InputUnreadableError, match="shard' is not a tar or zip archive"):
        records(members_of(shard), shard.parent)


def read_skipping(path):
    splits = plan_file_splits(describe_input(members_of(path)), 2).splits
    found = list(records_of(((split, None) for split in splits), keep_bad=True))
    return [data if type(data) is bytes else None for _, data in found]


def test_corrupt_zip_member_does_not_affect_other_members(shard):
    data = pack({"a": b"first", "b": b"second", "c": b"third"}, "zip")
    shard.write_bytes(data.replace(b"second", b"broken"))
    assert read_skipping(shard) == [b"first", None, b"third"]


def test_truncated_tar_member_is_reported_as_bad_record(shard):
    shard.write_bytes(pack({"a": b"first", "b": FILES["a.png"]}, "tar")[:200_000])
    first, *rest = read_skipping(shard)
    assert (first, set(rest)) == (b"first", {None})


def test_cache_key_depends_on_unpack_and_members_arguments(shard):
    shard.write_bytes(pack(FILES, "tar"))
    readings = members_of(shard), members_of(shard, members="*.png"), WholeFiles(shard, binary=True)
    digests = {plan_stable_splits(describe_input(files))[1][0].digest for files in readings}
    assert len(digests) == len(readings)
