"""Each file in an archive or glob pattern is either read, or reported in a warning."""

import gzip
import io
import stat
import tarfile
import zipfile

import pytest
from reader_helpers import records

from map_reduce import Csv, Files, JsonArray, JsonLines, TextRecords, WholeFiles
from map_reduce.client.inputs.inference.tables import as_table
from map_reduce.errors import ConfigError, InputUnreadableError, MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

LINK = None
TABLE, ROW = "city,amount\nRome,10\n", {"city": "Rome", "amount": "10"}
PROSE = "Sales by city\nFree to use, for all.\nSee the web site.\n"


def write_zip(path, files):
    with zipfile.ZipFile(path, "w") as archive:
        for name, data in files.items():
            member = zipfile.ZipInfo(name)
            member.external_attr = stat.S_IFLNK << 16 if data is LINK else 0
            archive.writestr(member, "target" if data is LINK else data)
    return path


def write_tar(path, files):
    with tarfile.open(path, "w:gz") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            if data is LINK:
                member.type, member.linkname, data = tarfile.LNKTYPE, "target", b""
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data.encode() if type(data) is str else data))
    return path


def write_folder(path, files):
    path.mkdir()
    for name, data in files.items():
        (path / name).write_bytes(data.encode() if type(data) is str else data)
    return path / "*"


@pytest.fixture(params=[write_zip, write_tar])
def archive(request, tmp_path):
    return lambda files: request.param(tmp_path / "download", files)


@pytest.fixture(params=[write_zip, write_tar, write_folder])
def download(request, tmp_path):
    return lambda files: request.param(tmp_path / "download", files)


@pytest.fixture
def read(tmp_path):
    return lambda files: [record for _, record in records(files, tmp_path)]


VISIBLE = ["./a.csv", "s/2024/b.csv", "s/README.txt"]
HIDDEN = [".profile", "s/.config/d.csv"]
METADATA = ["s/.DS_Store", "__MACOSX/s/b.csv", "s/._b.csv", "s/Thumbs.db", "Desktop.ini"]


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        (None, VISIBLE + HIDDEN),
        ("*.csv", VISIBLE[:2]),
        ("2024/*", VISIBLE[1:2]),
        ("s/**/*.*", VISIBLE[1:]),
        (".config/*", HIDDEN[1:]),
        (".*", HIDDEN[:1]),
        ("._*", ["s/._b.csv"]),
        ("Thumbs.db", ["s/Thumbs.db"]),
    ],
)
@pytest.mark.parametrize("kind", [Files, WholeFiles])
@pytest.mark.sampled
def test_members_pattern_selects_archive_members(archive, read, kind, members, expected):
    path = archive({name: name for name in VISIBLE + HIDDEN + METADATA})
    assert read(kind(path, members=members)) == expected


def test_system_file_with_matching_extension_is_skipped_with_warning(archive, read):
    path = archive({"a.ini": "a", "desktop.ini": "b", "._a.ini": "c"})
    with pytest.warns(MapReduceWarning, match=r"1 file of .* 'desktop\.ini' \(a system file"):
        assert read(Files(path, members="*.ini")) == ["a"]


def test_members_pattern_without_match_raises_error(archive, read):
    with pytest.raises(InputUnreadableError, match=r"no file that matches '\*.tsv'.*README"):
        read(Files(archive({"README": "a"}), members="*.tsv"))


@pytest.mark.parametrize("size", [10, 1 << 16, 1 << 19])
def test_hidden_member_is_read_completely(archive, read, size):
    path = archive({".history": "x" * size, ".old.gz": gzip.compress(b"y"), "z": "z"})
    assert read(Files(path)) == ["x" * size, "y", "z"]


@pytest.mark.parametrize(
    ("name", "data"),
    [("latest", LINK), (".git/HEAD", "b"), (".a.swp", b"b0VIM\0\0"), (".face", b"\xff\xd8\xff")],
)
def test_skipped_members_are_listed_in_a_warning(archive, read, name, data):
    path = archive({name: data, "a.log": "a"})
    with pytest.warns(MapReduceWarning, match=f"1 file of .* skipped: '{name}'.*--members"):
        assert read(Files(path)) == ["a"]
    assert read(Files(path, members="*.log")) == ["a"]


def test_link_to_a_table_is_an_error_until_members_are_chosen(tmp_path, read):
    path = write_tar(tmp_path / "a.tar.gz", {"a.csv": "n\n1\n", "b.csv": LINK})
    with pytest.raises(InputUnreadableError, match=r"rows would be missing: 'b\.csv'.*members="):
        read(Csv(path))
    assert read(Csv(path, members="a.csv")) == [{"n": "1"}]


def test_link_matching_members_pattern_is_skipped_with_warning(archive, read):
    with pytest.warns(MapReduceWarning, match=r"'b\.log' \(links"):
        assert read(Files(archive({"a.log": "a", "b.log": LINK}), members="*.log")) == ["a"]


def test_error_for_unreadable_archive_member_suggests_members_argument(archive, read):
    path = archive({"a.csv": TABLE, "b.zip": b"PK\5\6" + bytes(18)})
    with pytest.raises(InputUnreadableError, match=r"b\.zip' is a zip archive inside.*members="):
        read(Csv(path))


@pytest.mark.parametrize("other", ["README.txt", "LICENSE", "about.md", "license.txt"])
@pytest.mark.parametrize(
    ("kind", "name", "data"),
    [
        (Csv, "sales.csv", TABLE),
        (JsonLines, "sales.jsonl", '{"city": "Rome", "amount": "10"}\n'),
        (JsonArray, "sales.json", '[{"city": "Rome", "amount": "10"}]'),
    ],
)
@pytest.mark.sampled
def test_prose_file_next_to_tables_is_skipped_with_warning(download, read, kind, name, data, other):
    path = download(dict(sorted({other: PROSE, name: data}.items())))
    with pytest.warns(MapReduceWarning, match=f"skipped: '.*{other}' .of another kind"):
        assert read(kind(path)) == [ROW]


def test_warning_counts_all_skipped_files(archive, read):
    others = {".gitignore": "*.tmp\n", "package.json": "{}", "README": PROSE, ".gitkeep": ""}
    path = archive({"a.csv": TABLE, **others})
    with pytest.warns(MapReduceWarning, match=r"3 files .*'.gitignore', 'package.json', 'README'"):
        assert read(Csv(path)) == [ROW]
    assert read(Csv(path, members="*.csv")) == [ROW]


@pytest.mark.parametrize(
    "names", [("a.txt", "b.dat"), ("a.csv", "a.csv.1"), ("a.csv", "readme.csv"), ("a.csv", "b.TSV")]
)
def test_tables_are_read_regardless_of_file_name(download, read, names):
    assert read(Csv(download(dict.fromkeys(names, TABLE)))) == [ROW, ROW]


def test_single_column_tables_are_read_in_order(download, read):
    path = download({f"{number:02}.txt": f"n\n{number}\n" for number in range(20)})
    assert read(Csv(path)) == [{"n": str(number)} for number in range(20)]


@pytest.mark.parametrize("name", ["a.txt", "part-0"])
@pytest.mark.parametrize("text", [TABLE, "city\nRome\n"])
def test_a_file_of_an_unknown_kind_beside_tables_is_an_error(download, read, name, text):
    path = download({name: text, "z.csv": TABLE})
    with pytest.raises(InputUnreadableError, match=f"would be read as records.*{name}'"):
        read(Csv(path))
    chosen = Csv(*sorted(path.parent.iterdir())) if path.name == "*" else Csv(path, members="*")
    assert [row["city"] for row in read(chosen)] == ["Rome", "Rome"]


def test_empty_files_beside_tables_cause_no_warning(download, read):
    assert read(Csv(download({".gitkeep": "", "_SUCCESS": "", "a.csv": TABLE}))) == [ROW]


def test_readme_with_same_extension_as_tables_is_not_read_unless_chosen(tmp_path, read):
    files = {"README.txt": PROSE, "a.txt": TABLE}
    write_folder(tmp_path / "a", files)
    with pytest.warns(MapReduceWarning, match="skipped: .*README"):
        assert read(Csv(tmp_path / "a/*.txt")) == [ROW]
    path = write_zip(tmp_path / "a.zip", files | {"README.txt": TABLE})
    with pytest.raises(InputUnreadableError, match=r"would be read as records.*README"):
        read(Csv(path, members="*.txt"))
    assert read(Csv(path, members="*")) == [ROW, ROW]


def test_archive_with_only_skipped_members_raises_error(archive, read):
    path = archive({"export.json": TABLE, "README": PROSE})
    with pytest.raises(InputUnreadableError, match=r"all files .*'export.json'.*members="):
        read(Csv(path))
    assert read(Csv(path, members="*.json")) == [ROW]


def test_readme_among_multiline_records_is_an_error(download, read):
    path = download({"README": "genes", "a.fa": ">a"})
    with pytest.raises(InputUnreadableError, match=r"would be read as records.*README"):
        read(TextRecords(path, begin=">"))


def test_multiline_records_in_xml_and_txt_files_cause_no_warning(download, read):
    path = download({"a.xml": "<page>", "b.txt": "<page>"})
    assert read(TextRecords(path, begin="<page>")) == ["<page>", "<page>"]


def test_explicitly_named_readme_is_read(tmp_path, read):
    write_folder(tmp_path / "a", {"README": TABLE, "a.csv": TABLE})
    assert read(Csv(tmp_path / "a/README", tmp_path / "a/a.csv")) == [ROW, ROW]


def test_readme_does_not_affect_table_format_detection(download):
    path = download({"README": PROSE, "notes": "none", "sales.jsonl": '{"city": "Rome"}\n'})
    assert type(as_table(path, ["city"])) is JsonLines


def test_warning_raised_as_error_is_not_reported_as_corruption(tmp_path, read):
    path = write_tar(tmp_path / "a", {"a": "a", ".git/HEAD": "b"})
    with pytest.raises(MapReduceWarning, match="is skipped"):
        read(Files(path))


def test_members_argument_without_unpack_is_rejected(archive, read):
    with pytest.raises(ConfigError, match="unpack=True"):
        read(WholeFiles(archive({"a": "a"}), binary=True, members="a"))
