"""Hidden files in archives are left out, and the others can be chosen."""

import io
import tarfile
import zipfile

import pytest
from reader_helpers import records

from map_reduce import Files
from map_reduce.errors import InputUnreadableError

VISIBLE = ["./a.csv", "s/2024/b.csv", "s/README.txt"]
HIDDEN = ["s/.DS_Store", "__MACOSX/s/b.csv", "s/._b.csv", ".git/c.csv", "s/Thumbs.db"]


@pytest.fixture(params=["zip", "tar"])
def archive(request, tmp_path):
    path = tmp_path / "archive"
    with zipfile.ZipFile(path, "w") if request.param == "zip" else tarfile.open(path, "w:gz") as to:
        for name in VISIBLE + HIDDEN:
            if request.param == "zip":
                to.writestr(name, name)
            else:
                member = tarfile.TarInfo(name)
                member.size = len(name)
                to.addfile(member, io.BytesIO(name.encode()))
    return path


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        (None, VISIBLE),
        ("*.csv", VISIBLE[:2]),
        ("2024/*", VISIBLE[1:2]),
        ("s/**/*.*", VISIBLE[1:]),
        (".git/*", [".git/c.csv"]),
    ],
)
def test_members(archive, members, expected):
    found = records(Files(archive, members=members), archive.parent)
    assert [line for _, line in found] == expected


def test_a_pattern_that_matches_nothing(archive):
    with pytest.raises(InputUnreadableError, match=r"no file that matches '\*.tsv'.*README"):
        records(Files(archive, members="*.tsv"), archive.parent)
