"""Input file discovery never skips a file silently, and never reads a file twice."""

from __future__ import annotations

import gzip
import io
import json
import zipfile
import zlib
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple

import pytest

pytest.importorskip("moto", reason="of the extra test")

import pyarrow as pa
from loopback_only import loopback_only
from pyarrow import feather, parquet
from store_servers import S3Server, WebServer, closing_store_connections, s3_server, web_server

from map_reduce.client.inputs.describe import describe_input, describe_inputs
from map_reduce.client.inputs.discovery.search import FileSearch
from map_reduce.client.inputs.files.text_splits import TextBlock, plan_file_splits, read_file_blocks
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputMissingError, InputUnreadableError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Csv, Files, JsonLines, Parquet, WholeFiles
from map_reduce.readers.storage.store import RemoteStore

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error::UserWarning")]


class ScriptedServer(WebServer):
    """A web server whose ``answers`` map a path and query to (status, body, headers)."""

    def reset(self) -> None:
        super().reset()
        self.answers: dict[str, tuple[int, bytes, dict[str, str]]] = {}
        self.refuses_ranges = False

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        if self.refuses_ranges and "Range" in request.headers:
            return self._send(request, 416, b"")
        if request.path[1:] in self.answers:
            return self._send(request, *self.answers[request.path[1:]])
        return super().answer(request)

    def page(self, path: str, html: str, **headers: str) -> None:
        self.answers[path] = 200, html.encode(), {"Content-Type": "text/html", **headers}


@pytest.fixture(scope="module", autouse=True)
def servers() -> Iterator[tuple[ScriptedServer, S3Server]]:
    with (
        loopback_only(),
        closing_store_connections(),
        web_server(ScriptedServer) as web,
        s3_server() as s3,
    ):
        yield web, s3


@pytest.fixture
def web(servers: tuple[ScriptedServer, S3Server]) -> ScriptedServer:
    servers[0].reset()
    return servers[0]


class Place(NamedTuple):
    """An empty folder, on the disk or on a server."""

    root: str
    put: Callable[..., Any]
    options: dict[str, Any] | None = None

    def read(self, kind: type[Files], *paths: str, **how: Any) -> list[Any]:
        whole = (f"{self.root}/{path}" for path in paths)
        return values(kind(*whole, storage_options=self.options, **how))


@pytest.fixture
def bucket(servers: tuple[ScriptedServer, S3Server], tmp_path: Path) -> Place:
    s3 = servers[1]

    def put(name: str, data: bytes, **how: str) -> None:
        key = f"{tmp_path.name}/{name}"
        s3.files.call_s3("put_object", Bucket="books", Key=key, Body=data, **how)

    return Place(f"s3://books/{tmp_path.name}", put, s3.options)


@pytest.fixture
def disk(tmp_path: Path) -> Place:
    def put(name: str, data: bytes) -> None:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)

    return Place(str(tmp_path), put)


@pytest.fixture
def site(web: ScriptedServer) -> Place:
    return Place(web.address("top"), lambda name, data: web.files.update({f"top/{name}": data}))


@pytest.fixture(params=["disk", "bucket", "site"])
def anywhere(request: pytest.FixtureRequest) -> Place:
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["disk", "bucket"])
def with_folders(request: pytest.FixtureRequest) -> Place:
    return request.getfixturevalue(request.param)


def values(data: Any) -> list[Any]:
    """Return the records that ``map`` would receive."""
    files = describe_input(data)
    assert isinstance(files, FileInput)
    if files.pipes:
        blocks = [block for block in read_file_blocks(files, 2) if isinstance(block, TextBlock)]
        return [value for block in blocks for _, value, *_ in block.records(1 << 20)]
    splits = plan_file_splits(files, 2).splits
    return [
        value for split in splits for part in read_batches(split, None) for value in part.values
    ]


def table(number: int, write: Any = parquet.write_table) -> bytes:
    file = io.BytesIO()
    write(pa.table({"n": [number]}), file)
    return file.getvalue()


def numbers(rows: list[dict[str, int]]) -> list[int]:
    return sorted(row["n"] for row in rows)


def test_documents_next_to_tables_are_skipped_with_warning(anywhere: Place) -> None:
    files = {"README": b"Sales\nFree\n", "a.csv": b"n,m\n1,2\n", "notes.md": b"Made\nby Ann\n"}
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as writer:
        for name, data in files.items():
            anywhere.put(f"sales/{name}", data)
            writer.writestr(name, data)
    anywhere.put("sales.zip", archive.getvalue())
    for path in ("sales/*", "sales.zip"):
        with pytest.warns(UserWarning, match=r"2 files of .* skipped: .*README'.*notes\.md'"):
            assert anywhere.read(Csv, path) == [{"n": "1", "m": "2"}]


def test_parquet_folder_includes_data_files_with_any_extension(with_folders: Place) -> None:
    for number, name in enumerate(["a.parquet", "000000_0", "b.parq", "x=1/c.PARQUET"]):
        with_folders.put(f"t/{name}", table(number))
    with_folders.put("t/d.feather", table(4, feather.write_feather))
    for name in ("_metadata", "_temporary/0/e.parquet", ".staging/f.parquet", ".a.parquet.crc"):
        with_folders.put(f"t/{name}", table(99))
    with_folders.put("t/x=1_$folder$", b"")
    assert numbers(with_folders.read(Parquet, "t")) == [0, 1, 2, 3, 4]


def test_unrelated_files_in_parquet_folder_are_listed_in_a_warning(with_folders: Place) -> None:
    with_folders.put("t/a.parquet", table(1))
    with_folders.put("t/a.parquet.bak", table(1))
    with_folders.put("t/notes.md", b"about this table")
    with pytest.warns(UserWarning, match=r"skipped, .*: 'a.parquet.bak', 'notes.md'\."):
        assert numbers(with_folders.read(Parquet, "t/")) == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log", "kind"),
    [
        ("_delta_log/00000000000000000000.json", "Delta"),
        (".hoodie/hoodie.properties", "Hudi"),
        ("metadata/v2.metadata.json", "Iceberg"),
    ],
)
def test_folder_or_glob_into_versioned_table_is_rejected(
    anywhere: Place, log: str, kind: str
) -> None:
    anywhere.put(f"lake/t/{log}", b"{}")
    anywhere.put("lake/t/data/y=1/old.parquet", table(1))
    anywhere.put("lake/t/data/y=1/new.parquet", table(2))
    anywhere.put("lake/plain/a.parquet", table(3))
    paths = ["lake/t/data/y=1/*", "lake/**/*.parquet", "lake/*/data/*/*.parquet", "l*/t/data/**"]
    if not anywhere.root.startswith("http"):
        paths += ["lake", "lake/t", "lake/t/data/y=1/"]
    for path in paths:
        with pytest.raises(InputUnreadableError, match=f"lake/t' is an? {kind} table"):
            anywhere.read(Parquet, path)
    assert numbers(anywhere.read(Parquet, "lake/t/data/y=1/new.parquet")) == [2]
    assert numbers(anywhere.read(Parquet, "lake/*/*.parquet")) == [3]


def commit(place: Place, version: int, **files: dict[str, Any]) -> None:
    actions = "\n".join(json.dumps({kind: file}) for kind, file in files.items())
    place.put(f"t/_delta_log/{version:020}.json", actions.encode())


def test_current_files_of_a_delta_table_are_read(anywhere: Place) -> None:
    for number, folder in enumerate(["y=1", "y=1", "y=2"]):
        anywhere.put(f"t/{folder}/{number}.parquet", table(number))
        commit(anywhere, number, add={"path": f"{folder.replace('=', '%3D')}/{number}.parquet"})
    assert numbers(anywhere.read(Parquet, "t/*/*.parquet")) == [0, 1, 2]
    if not anywhere.root.startswith("http"):
        assert numbers(anywhere.read(Parquet, "t/y=1")) == [0, 1]
        assert numbers(anywhere.read(Parquet, "t")) == [0, 1, 2]
    commit(anywhere, 3, remove={"path": "y%3D2/2.parquet"})
    assert numbers(anywhere.read(Parquet, "t/y=1/*")) == [0, 1]
    with pytest.raises(InputUnreadableError, match="is a Delta table"):
        anywhere.read(Parquet, "t/*/*.parquet")


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("uncommitted.parquet", ""),
        ("_delta_log/11.json", '{"remove":{"path":"a.parquet"}}'),
        ("_delta_log/11.json", '{"add":{"path":"a.parquet","deletionVector":{"cardinality":1}}}'),
        ("_delta_log/11.json", '{"add":{"path":"s3://original/b.parquet"}}'),
        ("_delta_log/11.json", '{"remove":{"pa'),
        ("_delta_log/12.json", "{}"),
        ("_delta_log/_staged_commits/11.a.json", "{}"),
    ],
)
def test_delta_table_with_uncertain_file_list_is_rejected(
    disk: Place, name: str, data: str
) -> None:
    disk.put("t/a.parquet", table(1))
    checkpoint = io.BytesIO()
    parquet.write_table(pa.table({"add": [{"path": "a.parquet"}, None]}), checkpoint)
    disk.put("t/_delta_log/10.checkpoint.parquet", checkpoint.getvalue())
    assert numbers(disk.read(Parquet, "t/*.parquet")) == [1]
    disk.put(f"t/{name}", data.encode())
    with pytest.raises(InputUnreadableError, match="is a Delta table"):
        disk.read(Parquet, "t/*.parquet")


@pytest.mark.parametrize(
    "change",
    [
        "y=1/a-0_0-2-0_12.parquet",
        "y=1/.a-0_10.log.1_0-2-0",
        ".hoodie/timeline/12_13.replacecommit",
        ".hoodie/timeline/11.inflight",
    ],
)
def test_hudi_table_is_readable_only_while_append_only(anywhere: Place, change: str) -> None:
    for name in ("hoodie.properties", "timeline/10.inflight", "timeline/10_11.commit"):
        anywhere.put(f"lake/t/.hoodie/{name}", b"x")
    anywhere.put("lake/t/y=1/a-0_0-1-0_10.parquet", table(1))
    anywhere.put("lake/t/y=1/b-0_0-1-0_11.parquet", table(2))
    assert numbers(anywhere.read(Parquet, "lake/*/*/*_1[01].parquet")) == [1, 2]
    anywhere.put(f"lake/t/{change}", table(3))
    with pytest.raises(InputUnreadableError, match="is a Hudi table"):
        anywhere.read(Parquet, "lake/*/*/*_1[01].parquet")


def test_versioned_table_is_detected_through_symlinks_and_relative_paths(
    disk: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.put("t/_delta_log/0.json", b"{}")
    disk.put("t/y=1/a.parquet", table(1))
    (tmp_path / "latest").symlink_to("t/y=1")
    (tmp_path / "a.parquet").symlink_to("t/y=1/a.parquet")
    monkeypatch.chdir(tmp_path / "t/y=1")
    for path in (".", "*.parquet", "../../latest", "../../*.parquet"):
        with pytest.raises(InputUnreadableError, match="is a Delta table"):
            describe_input(Parquet(path))


def test_explicitly_named_files_must_belong_to_one_table_version(disk: Place) -> None:
    for number, name in enumerate(["kept", "o ld", "new", "before"]):
        disk.put(f"delta/{name}", table(number))
    disk.put("delta/_delta_log/07.json", b'{"add":{"path":"kept"}}\n{"add":{"path":"o%20ld"}}\n')
    disk.put("delta/_delta_log/08.json", b'{"add":{"path":"new"}}\n{"remove":{"path":"o%20ld"}}')
    assert numbers(disk.read(Parquet, "delta/kept", "delta/new", "delta/before")) == [0, 2, 3]
    assert numbers(disk.read(Parquet, "delta/kept", "delta/o ld")) == [0, 1]
    with pytest.raises(InputUnreadableError, match="is a Delta table"):
        disk.read(Parquet, "delta/o ld", "delta/new")
    disk.put("hudi/.hoodie/hoodie.properties", b"")
    names = [f"hudi/{name}.parquet" for name in ("a-0_0-1-0_10", "a-0_0-2-0_11", "b-0_0-1-0_10")]
    for number, name in enumerate(names):
        disk.put(name, table(number))
    assert numbers(disk.read(Parquet, *names[1:])) == [1, 2]
    with pytest.raises(InputUnreadableError, match="is a Hudi table"):
        disk.read(Parquet, *names)


def test_parquet_glob_skips_metadata_files(anywhere: Place) -> None:
    for name in ("a.parquet", "_metadata", "_common_metadata"):
        anywhere.put(name, table(1))
    assert numbers(anywhere.read(Parquet, "*")) == [1]


def test_wildcards_skip_hidden_and_temporary_folders(anywhere: Place) -> None:
    for name in ("a", "sub/b", ".tmp/c", "sub/.git/d", "_temporary/0/a"):
        anywhere.put(f"{name}.csv", f"name\n{name}\n".encode())
    with pytest.warns(UserWarning, match="_temporary folders are skipped"):
        assert anywhere.read(Csv, "**/*.csv") == [{"name": "a"}, {"name": "sub/b"}]
    assert anywhere.read(Csv, "*/*.csv") == [{"name": "sub/b"}]
    assert anywhere.read(Csv, ".*/*.csv") == [{"name": ".tmp/c"}]
    assert anywhere.read(Csv, "_temporary/**") == [{"name": "_temporary/0/a"}]


def test_wildcards_skip_office_lock_files(anywhere: Place) -> None:
    for name in ("a.xlsx", "~$a.xlsx", "~b.xlsx", "sub/~$c.xlsx"):
        anywhere.put(name, name.encode())
    assert anywhere.read(Files, "*.xlsx") == anywhere.read(Files, "**") == ["a.xlsx", "~b.xlsx"]
    assert anywhere.read(Files, "~$*") == anywhere.read(Files, "~$a.xlsx") == ["~$a.xlsx"]


def test_system_files_are_read_only_if_explicitly_matched(anywhere: Place) -> None:
    for name in ("data.txt", ".env", ".DS_Store", "._data.txt", "desktop.ini", "sub/thumbs.db"):
        anywhere.put(name, name.encode())
    for pattern in ("*", "**", "**/*.*", "d*", "[a-z]*"):
        assert anywhere.read(Files, pattern) == ["data.txt"]
    assert anywhere.read(Files, ".*") == [".env"]
    for pattern in ("desktop.ini", "*.ini", "*.[iI][nN][iI]", "desktop.*"):
        assert anywhere.read(Files, pattern) == ["desktop.ini"]
    assert anywhere.read(Files, "**/thumbs.db") == ["sub/thumbs.db"]
    assert anywhere.read(Files, "**/.DS_Store") == [".DS_Store"]
    assert anywhere.read(Files, "._*") == ["._data.txt"]


def test_patterns_that_overlap_read_a_file_once(anywhere: Place) -> None:
    for name in ("a.log", "a.txt", "b.log"):
        anywhere.put(name, name.encode())
    assert anywhere.read(Files, "*.log", "a*") == ["a.log", "b.log", "a.txt"]
    assert anywhere.read(Files, "*.log", "a.log") == ["b.log", "a.log"]
    assert anywhere.read(Files, "a.log", "a.log") == ["a.log", "a.log"]
    assert anywhere.read(Files, "b*", "b*") == ["b.log", "b.log"]


def test_a_table_and_its_partition_are_read_once(with_folders: Place) -> None:
    with_folders.put("t/y=1/a.parquet", table(1))
    with_folders.put("t/y=2/a.parquet", table(2))
    assert numbers(with_folders.read(Parquet, "t", "t/y=1")) == [1, 2]


def test_local_disk_and_object_store_match_the_same_files(disk: Place, bucket: Place) -> None:
    folders = ("", "a/", "a-b/", "a/a/", "y=1/", ".h/")
    for path in (folder + name for folder in folders for name in ("a.txt", "b", ".c")):
        disk.put(path, b"x")
        bucket.put(path, b"x")

    def find(place: Place, pattern: str) -> list[str]:
        files: Any = describe_input(Files(f"{place.root}/{pattern}", storage_options=place.options))
        return [path.removeprefix(place.root) for path in files.paths]

    for start in ("", "*/", "**/", "a*/", "a/**/", "*/a/", "**/a/", ".*/", "y=1/"):
        for end in ("*", "**", "a*", "?", ".*"):
            assert find(disk, start + end) == find(bucket, start + end)


def test_saved_output_folder_is_readable_by_its_path(with_folders: Place) -> None:
    parts = ["y=1/part-99999.csv", "y=1/part-100000.csv", "y=1-2/part-00000.csv"]
    for name in (*parts, ".DS_Store", f".staging-1-{'0' * 24}/a", ".part-00001.csv.unfinished"):
        with_folders.put(f"out.csv/{name}", f"name\n{name}\n".encode())
    with_folders.put("out.csv/.saving", b"[]\n")
    for path in ("out.csv", "out.csv/"):
        assert [row["name"] for row in with_folders.read(Csv, path)] == parts
    with_folders.put("out.csv/y=1/other.csv", b"")
    with pytest.raises(InputUnreadableError, match=r"is a (folder|directory); for the files"):
        with_folders.read(Csv, "out.csv")


def test_partially_saved_folder_is_rejected_through_any_path(with_folders: Place) -> None:
    names = ["y=1/part-00000.parquet", "y=1/part-00001.parquet", "y=2/part-00000.parquet"]
    for number, name in enumerate(names):
        with_folders.put(f"t/{name}", table(number))
    with_folders.put("t/.saving", json.dumps(names[:1]).encode())
    for kind in (Files, Parquet):
        for path in ("t", "t/y=1", "t/**", "t/y*/*", "t/y=1/part*", "*/y=1/*.parquet", "**"):
            paths = (f"{with_folders.root}/{one}" for one in (path, f"t/{names[2]}"))
            with pytest.raises(InputUnreadableError, match=r"/t/'.* missing or repeated"):
                describe_input(kind(*paths, storage_options=with_folders.options), True)
    with pytest.warns(UserWarning, match="either the old or the new rows"):
        assert numbers(with_folders.read(Parquet, "t/y=2")) == [2]
    with_folders.put("t/.saving", json.dumps(names).encode())
    with pytest.warns(UserWarning, match="either the old or the new rows"):
        assert numbers(with_folders.read(Parquet, "t")) == [0, 1, 2]


def test_save_finishing_during_file_listing_raises_error(
    with_folders: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_folders.put("t/part-00000.txt", b"a")
    with_folders.put("t/.saving", b'["part-00000.txt", "part-00001.txt"]')
    walk = FileSearch.walk

    def walk_and_finish(search: Any) -> Any:
        files = walk(search)
        with_folders.put("t/part-00001.txt", b"b")
        with_folders.put("t/.saving", b"[]")
        return files

    monkeypatch.setattr(FileSearch, "walk", walk_and_finish)
    with pytest.raises(InputUnreadableError, match="missing or repeated"):
        with_folders.read(Files, "t/*")
    assert with_folders.read(Files, "t/*") == ["a", "b"]


def test_request_count_does_not_grow_with_partitions(
    bucket: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    methods = []
    ask = RemoteStore.start_request

    def note(store: RemoteStore, method: str, *arguments: Any, **named: Any) -> Any:
        methods.append(method)
        return ask(store, method, *arguments, **named)

    monkeypatch.setattr(RemoteStore, "start_request", note)
    counts = set()
    for year in range(3):
        bucket.put(f"t/y={year}/m=1/part-00000.parquet", table(1))
        methods.clear()
        for kind, path in ((Files, "t"), (Parquet, "t"), (Files, "t/y*/**")):
            describe_input(kind(f"{bucket.root}/{path}", storage_options=bucket.options))
        counts.add(len(methods))
    assert len(counts) == 1


def test_commit_marker_among_json_files_is_skipped(anywhere: Place) -> None:
    anywhere.put("out/part-0.json", b'{"n": 1}')
    anywhere.put("out/_committed_12", b'{"added": ["part-0.json"]}')
    with pytest.warns(UserWarning, match=r"skipped: '[^']*/_committed_12'"):
        assert numbers(anywhere.read(JsonLines, "out/*")) == [1]


def test_glob_works_at_root_of_fsspec_file_system(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("a.txt", "a")
        archive.writestr("sub/b.txt", "b")
    assert values(Files("zip://**/*.txt", storage_options={"fo": f"{tmp_path}/a.zip"})) == [
        "a",
        "b",
    ]


def test_object_key_that_is_also_a_prefix_is_matched_correctly(bucket: Place) -> None:
    for name in ("d/a", "d/a/b", "d/c"):
        bucket.put(name, name.encode())
    bucket.put("d/", b"")
    assert bucket.read(Files, "d/**") == ["d/a", "d/a/b", "d/c"]
    assert bucket.read(Files, "d/*") == bucket.read(Files, "*/?") == ["d/a", "d/c"]
    assert bucket.read(Files, "d/*/*") == ["d/a/b"]
    assert bucket.read(Files, "d/a*") == bucket.read(Files, "d/a") == ["d/a"]


def test_object_keys_with_dot_or_empty_segments_are_read(bucket: Place) -> None:
    for name in ("d/./a", "d//b", "d/c"):
        bucket.put(name, name.encode())
    assert bucket.read(Files, "d/**") == ["d/./a", "d//b", "d/c"]
    assert bucket.read(Files, "d//**") == ["d//b"]


def test_empty_folder_marker_object_is_treated_as_folder(bucket: Place) -> None:
    bucket.put("t", b"")
    bucket.put("t/a.parquet", table(1))
    bucket.put("empty", b"")
    assert numbers(bucket.read(Parquet, "t")) == [1]
    with pytest.raises(InputUnreadableError, match="is a folder"):
        bucket.read(Files, "t")
    assert bucket.read(Files, "empty") == []


def test_special_characters_in_listed_keys_are_literal(bucket: Place) -> None:
    names = ["a", "a?versionId=7", "b[1]*#", "c?versionId=8"]
    for name in names:
        bucket.put(name, name.encode())
    assert bucket.read(Files, "*") == names


def test_s3_url_can_select_object_version(servers: tuple[ScriptedServer, S3Server]) -> None:
    s3 = servers[1]
    s3.files.mkdir("versions")
    s3.files.make_bucket_versioned("versions")
    old = s3.files.call_s3("put_object", Bucket="versions", Key="a", Body=b"old")["VersionId"]
    s3.files.call_s3("put_object", Bucket="versions", Key="a", Body=b"newer")
    assert values(Files(f"s3://versions/a?versionId={old}", storage_options=s3.options)) == ["old"]


def test_glacier_object_raises_error_with_restore_hint(bucket: Place) -> None:
    bucket.put("a.txt", b"x", StorageClass="GLACIER")
    with pytest.raises(InputUnreadableError, match=r"a.txt' is archived.* Restore it"):
        bucket.read(Files, "a.txt")


def test_legacy_s3n_scheme_is_supported(bucket: Place) -> None:
    bucket.put("a.txt", b"x")
    old = bucket._replace(root=bucket.root.replace("s3:", "s3n:"))
    assert old.read(Files, "a.txt") == old.read(Files, "*.txt") == ["x"]


def raw_deflate(data: bytes) -> bytes:
    return zlib.compress(data)[2:-4]


@pytest.mark.parametrize(
    ("encoding", "pack"),
    [
        ("gzip", gzip.compress),
        ("deflate", zlib.compress),
        ("deflate", raw_deflate),
        ("deflate, gzip", lambda data: gzip.compress(zlib.compress(data))),
        ("identity", bytes),
    ],
    ids=["gzip", "deflate", "raw", "both", "identity"],
)
def test_content_encoding_is_decoded(
    web: ScriptedServer, site: Place, bucket: Place, encoding: str, pack: Any
) -> None:
    text = b"one\ntwo\n"
    for name, data in (("a.txt", text), ("b.parquet", table(5))):
        web.answers[f"top/{name}"] = 200, pack(data), {"Content-Encoding": encoding}
        bucket.put(name, pack(data), ContentEncoding=encoding)
    listing = b'<a href="a.txt">a</a><a href="b.parquet">b</a>'
    web.answers["top/"] = 200, pack(listing), {"Content-Encoding": encoding}
    for place in (site, bucket):
        for name in ("a.txt", "*.txt"):
            assert place.read(WholeFiles, name, binary=True) == [text]
            assert place.read(Files, name) == ["one", "two"]
        assert numbers(place.read(Parquet, "*.parquet")) == [5]


def test_gz_object_with_gzip_content_encoding_is_not_decoded(bucket: Place) -> None:
    packed = gzip.compress(b"x")
    bucket.put("a.gz", packed, ContentEncoding="gzip")
    assert bucket.read(WholeFiles, "a.gz", binary=True) == [packed]


@pytest.mark.parametrize(
    ("encoding", "problem"), [("br", "br, which cannot be decoded"), ("deflate", "is damaged")]
)
def test_undecodable_content_encoding_raises_error(
    web: ScriptedServer, encoding: str, problem: str
) -> None:
    web.answers["a"] = 200, zlib.compress(bytes(range(200)))[:50], {"Content-Encoding": encoding}
    with pytest.raises(InputUnreadableError, match=problem):
        values(WholeFiles(web.address("a"), binary=True))


def test_file_is_read_completely_despite_http_416_response(web: ScriptedServer) -> None:
    web.files |= {"a.txt": b"x\ny", "empty.txt": b""}
    assert values(web.address("empty.txt")) == []
    web.refuses_ranges = True
    assert values(web.address("a.txt")) == ["x", "y"]
    assert values(web.address("empty.txt")) == []


def test_all_link_styles_in_html_listing_are_resolved(web: ScriptedServer) -> None:
    links = {
        "10:00.log": '<a href="./10:00.log">',
        "at11:00.log": '<a href="at11:00.log">',
        "absolute.log": '<a href="/logs/absolute.log">',
        "full.log": f'<a href="{web.address("logs/full.log")}">',
        "host.log": f'<a href="//{web.host}/logs/host.log">',
        "up.log": '<a href="../logs/up.log">',
        "a%20b.log": '<a href="a%20b.log"><a href="a b.log">',
        "dot%2Elog": '<a href="dot%2Elog">',
        "a&b.log": '<a href="a&amp;b.log"><a href="a&#38;b.log">',
        "it's.log": '<a href="it\'s.log">',
        "single.log": "<a href='single.log'>",
        "bare.log": "<A\nclass=x Href = bare.log>",
        "httpd.log": '<a href="httpd.log">',
        "query.log": '<a href="query.log?download=1">',
        "arrow.log": '<a href="arrow.log">&rarr;',
        "part.log": '<a href="part.log#top">',
        "twice.log": '<a href="twice.log?view"><a href="twice.log"><a href="/logs/twice.log">',
    }
    others = '<a href="?C=N;O=D"><a href="../"><a href="mailto:a.log"><!-- <a href="old.log"> -->'
    web.page("logs/", "</a>".join([*links.values(), others]))
    web.files |= {f"logs/{name}": name.encode() for name in links}
    web.answers["logs/twice.log?view"] = 200, b"<html>", {}
    for pattern in ("logs/*.log", "logs/*", "logs/**"):
        assert sorted(values(web.address(pattern))) == sorted(links)


@pytest.mark.parametrize(
    ("link", "second"),
    [
        ('<a href="?page=2">2</a>', "logs/?page=2"),
        ('<link rel="next" href="?x=2">', "logs/?x=2"),
        ('<a href="index2.html">Next &raquo;</a>', "logs/index2.html"),
        ('<a href="index-2.html">2</a>', "logs/index-2.html"),
        ("", "logs/?y=2"),
    ],
)
def test_paginated_html_listing_is_followed(web: ScriptedServer, link: str, second: str) -> None:
    headers = {} if link else {"Link": f'</{second}>; rel="next"'}
    web.page("logs/", f'<a href="a">a</a>{link}', **headers)
    web.page(second, '<a href="b">b</a><a href="a">a</a><a href="./?page=3">3</a>')
    web.page("logs/?page=3", '<a href="next">next</a><a href="?page=3">3</a>')
    web.files |= {f"logs/{name}": name.encode() for name in ("a", "b", "next")}
    assert values(web.address("logs/*")) == ["a", "b", "next"]
    web.answers["logs/?page=3"] = 404, b"", {}
    with pytest.raises(InputUnreadableError, match="a page of the file listing is missing"):
        values(web.address("logs/*"))


def test_delta_partition_with_percent_escapes_is_read(site: Place) -> None:
    site.put("t/y%20z/a.parquet", table(1))
    commit(site, 0, add={"path": "y%20z/a.parquet"})
    assert numbers(site.read(Parquet, "t/y%20z/*")) == [1]


def test_html_listing_handles_redirects_and_folders_without_trailing_slash(
    web: ScriptedServer,
) -> None:
    web.page("logs/", '<a href="a.log"></a><a href="sub"></a><a href="latest.log"></a>')
    web.files |= {"logs/a.log": b"a", "logs/sub/b.log": b"b"}
    web.redirects["logs/latest.log"] = "/logs/a.log"
    assert values(web.address("logs/**/*.log")) == ["a", "b"]
    assert values(web.address("logs/*")) == ["a"]


def test_listing_honours_redirect_and_base_href(web: ScriptedServer) -> None:
    web.files["v2/a.log"] = b"a"
    web.redirects["latest/"] = "/v2/"
    assert values(web.address("latest/*.log")) == ["a"]
    web.page("v2/", '<base href="/"><a href="v2/a.log">')
    assert values(web.address("v2/*.log")) == ["a"]


def test_listed_links_inherit_credentials_of_the_glob_url(web: ScriptedServer) -> None:
    web.page("logs/?token=t", f'<a href="{web.address("logs/a.log")}">')
    web.answers["logs/a.log?token=t"] = 200, b"a", {}
    pattern = f"http://ann:word@{web.host}/logs/*.log?token=t"  # pragma: allowlist secret
    assert values(pattern) == ["a"]
    assert describe_input(pattern).paths == (pattern.replace("*", "a"),)


def test_unusable_listing_links_cause_warning_or_error(web: ScriptedServer) -> None:
    web.files["logs/a.log"] = b"a"
    web.page("logs/", '<a href="a.log"></a><a href="/old/b.log"></a><a href="closed/"></a>')
    web.answers["logs/closed/"] = 403, b"", {}
    with pytest.raises(InputUnreadableError, match=r"cannot be listed.*no access to"):
        values(web.address("logs/**/*.log"))
    with pytest.warns(UserWarning, match="skipped.*/old/b.log"):
        assert values(web.address("logs/*.log")) == ["a"]
    web.page("logs/", '<a href="a.log?day=1"></a><a href="a.log?day=2"></a>')
    with pytest.raises(InputUnreadableError, match="differ in their query"):
        values(web.address("logs/*.log"))
    with pytest.raises(InputMissingError, match="matches no file"):
        values(web.address("none/*.log"))
    web.page("logs/", '<base href="http://["><a href="a.log"></a>')
    with pytest.raises(InputUnreadableError, match="Invalid IPv6 URL"):
        values(web.address("logs/*.log"))


def test_different_urls_get_distinct_names_without_secrets(web: ScriptedServer) -> None:
    web.files["export"] = b"x"
    addresses = [web.address(f"export{query}") for query in ("", "?day=1", "?day=2")]
    # pragma: allowlist nextline secret
    addresses += [f"http://{user}:word@{web.host}/export" for user in ("ann", "bob")]
    inputs: Any = describe_inputs([Files(*addresses[:2]), *map(Files, addresses[2:])])
    names = [files.name_of(path) for files in inputs for path in files.paths]
    assert len(set(names)) == len(addresses)
    assert not any("day" in name or "word" in name for name in names)
    alone: Any = describe_input(addresses[2])
    assert alone.name_of(addresses[2]) == names[2]
