"""Digests of declared files and of installed packages."""

import hashlib
import os

import pytest

from map_reduce.errors import ConfigError
from map_reduce.fingerprints import declared_files, packages
from map_reduce.fingerprints.declared_files import digest_files
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.pickling.ownership import EXTENSION_SUFFIXES


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def install(folder, project, version, headers="", record=""):
    metadata = f"Metadata-Version: 2\nVersion: {version}\n{headers}\nVersion: in the description\n"
    write(folder / f"{project}-0.dist-info", {"METADATA": metadata, "RECORD": record})


def test_versions_cover_owners_and_their_required_dependencies(sandbox):
    site = sandbox.site
    sandbox.write(
        dict.fromkeys(["shop/__init__", "single", "named", "space/a"], ""), installed=True
    )
    install(
        site, "Shop", "1", "Requires-Dist: My.Base-lib>=1\nRequires-Dist: named; extra == 'a'\n"
    )
    install(
        site,
        "my_base_lib",
        "2",
        "Requires-Dist: absent\nRequires-Dist: shop\nRequires-Dist: tool\n",
    )
    install(site, "tool", "3", record="single.py,,\nspace/a.py,,\n")
    install(site, "named", "4", record="single.pyi,,\nspace/b.py,,\n")
    expected = {
        "shop": {"my_base_lib": "2", "shop": "1", "tool": "3"},
        "single": {"tool": "3"},
        "named": {"named": "4"},
        "space": {"named": "4", "tool": "3"},
    }
    assert packages.find_versions([*expected, "absent_module", "a.b"]) == expected
    exec("import shop, single, space", {})
    assert packages.find_versions(expected) == expected
    sandbox.load("rules", "")
    parts = packages.digest_packages(["shop.a", "rules", "json", "map_reduce.job", "__main__", ""])
    assert parts == {"the package shop": digest_literal([[*expected["shop"].items()]])}
    install(site, "tool", "5", record="single.py,,\n")
    os.utime(site, (1, 1))
    assert packages.find_versions(["single"]) == {"single": {"tool": "5"}}


@pytest.mark.parametrize("version", ["0.9.0", "0.10.0"])
def test_package_that_requires_this_library_keeps_its_digest_after_upgrade(sandbox, version):
    sandbox.write({"shop/__init__": ""}, installed=True)
    install(sandbox.site, "shop", "1", "Requires-Dist: map-reduce>=0.9\n")
    install(sandbox.site, "map_reduce", version)
    released = digest_literal([[("map_reduce", "0.9.0"), ("shop", "1")]])
    assert packages.digest_packages(["shop"]) == {"the package shop": released}
    assert packages.find_versions(["shop"]) == {"shop": {"map_reduce": version, "shop": "1"}}


@pytest.mark.parametrize("origin", ["release", "folder", "no version", "no metadata"])
def test_code_of_package_counts_unless_it_is_a_release(sandbox, origin):
    sandbox.write({"shop/__init__": ""}, installed=True)
    if origin != "no metadata":
        install(sandbox.site, "a", "1", record="shop/a.py")
        install(sandbox.site, "b", "" if origin == "no version" else "1", record="shop/b.py")
    if origin == "folder":
        write(sandbox.site, {"b-0.dist-info/direct_url.json": ""})
    for name in ("__init__.py", f"inner/fast{EXTENSION_SUFFIXES[0]}", "log.txt"):
        before = packages.digest_packages(["shop"])
        write(sandbox.site / "shop", {name: "edited"})
        assert (packages.digest_packages(["shop"]) == before) == (
            origin == "release" or name == "log.txt"
        )


def test_first_distribution_on_import_path_wins(tmp_path, monkeypatch):
    for folder, project in (("1", "shop"), ("2", "shop"), ("2", "tool")):
        install(tmp_path / folder, project, folder)
    monkeypatch.setattr(packages, "import_path", lambda: [str(tmp_path / name) for name in "012"])
    assert packages.list_distributions() == {"shop": "1", "tool": "2"}


def test_declared_files_are_digested_by_relative_path_and_contents(tmp_path, monkeypatch):
    def expect(files, earlier=None):
        size = len(digest_literal(0))
        return digest_literal(
            (
                earlier,
                [
                    (name, hashlib.sha256(text.encode()).digest()[:size])
                    for name, text in files.items()
                ],
            )
        )

    files = {"a.txt": "first", "b/c/a.txt": "second", "d[1].txt": "third"}
    write(tmp_path / "data", files | {"__pycache__/a.pyc": ""})
    monkeypatch.setattr(declared_files, "_CHUNK_BYTES", 2)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.chdir(tmp_path / "data")
    assert digest_files(
        ["~/data/", "~/data/**/*.txt", "d[1].txt", "a?txt", "a.txt", "b/c/a.txt"]
    ) == {
        "the folder data": expect(files),
        "the file *.txt": expect(files),
        "the file d[1].txt": expect({".": "third"}),
        "the file a?txt": expect({"a.txt": "first"}),
        "the file a.txt": expect({".": "second"}, expect({".": "first"})),
    }


@pytest.mark.posix
def test_cycles_and_special_files_are_not_read(tmp_path):
    write(tmp_path, {"inner/a": ""})
    before = digest_files([tmp_path])
    for name, target in (("cycle", tmp_path), ("broken", "absent"), ("device", os.devnull)):
        (tmp_path / "inner" / name).symlink_to(target)
    assert digest_files([tmp_path]) == before
    with pytest.raises(ConfigError, match="not a regular file"):
        digest_files([tmp_path / "inner" / "device"])
