"""Tests which packages ``up`` sends, and when it runs pip. Both pip and the packages are fakes."""

import subprocess
import zipfile
from importlib.metadata import PathDistribution
from pathlib import Path
from types import SimpleNamespace

import pytest

from map_reduce.cli.ssh_setup import requirements, wheels
from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.planning import HostPlatform
from map_reduce.errors import ConfigError

HERE = HostPlatform("linux", "x86_64", (2, 28))
OTHER = HostPlatform("linux", "aarch64", (2, 28))
COMPILED = "manylinux2014_x86_64"
ON_NO_HOST = "; platform_machine == 'none'"


def metadata(name, version, needs):
    lines = [f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {one}" for one in needs)]
    return "\n".join([*lines, ""])


class Laptop:
    """The installed packages, an index, and a pip that does not resolve dependencies."""

    def __init__(self, folder):
        self.folder = folder
        self.site = folder / "env/lib/python/site-packages"
        self.packages = {}
        self.index = {}  # the versions of each package, latest last
        self.pip_runs = []
        self.install("map_reduce", "base", "sheets; extra == 'excel'", "lz4; extra == 'lz4'")
        self.install("base")

    def install(self, name, *needs, tag="any", files=(), **about):
        info = self.site / f"{name}-1.dist-info"
        about |= {"METADATA": metadata(name, 1, needs), "WHEEL": f"Tag: py3-none-{tag}"}
        files = {f"{name}.py": "", **dict(files)}
        info.mkdir(parents=True, exist_ok=True)
        for title, text in {**about, "RECORD": ",,\n".join([*files, ""])}.items():
            (info / title).write_text(text)
        for path, text in files.items():
            (self.site / path).parent.mkdir(parents=True, exist_ok=True)
            (self.site / path).write_text(text)
        self.packages[name] = PathDistribution(info)

    def run_pip(self, command, **_):
        words = command[3:]
        self.pip_runs.append(words)
        flags = dict(word.split("=", 1) for word in words if word[0] == "-" and "=" in word)
        wanted = [word for word in words[1:] if word[0].isalpha()]
        if "--requirement" in words:
            wanted += Path(words[words.index("--requirement") + 1]).read_text().split()
        lines = Path(flags["--constraint"]).read_text().split() if "--constraint" in flags else ()
        constraints = dict(line.split("==") for line in lines)
        target = Path(flags.get("--dest") or flags["--wheel-dir"])
        target.mkdir(exist_ok=True)
        for name, _, pin in (Path(word).name.partition("==") for word in wanted):
            if pin and constraints.get(name, pin) != pin:
                return self._result(1, f"ERROR: conflict\nrequested (constraint) {name}==1")
            version = pin or constraints.get(name) or self.index.get(name, "?")[-1]
            if version not in self.index.get(name, ""):
                return self._result(1, f"ERROR: no {name}")
            with zipfile.ZipFile(target / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
                wheel.writestr(f"{name}-{version}.dist-info/METADATA", metadata(name, version, ()))
        return self._result(0, "")

    def _result(self, status, output):
        return subprocess.CompletedProcess((), status, b"", output.encode())

    def build(self, scope, text="", platform=HERE):
        self.pip_runs.clear()
        (path := self.folder / "requirements.txt").write_text(text)
        built = wheels.build_release(platform, scope, path if text else None, self.folder / "kept")
        self.notes = "\n".join(built.notes)
        return built

    def send(self, *arguments, **details):
        """Return the names of the copied packages, and of the downloaded ones with versions."""
        return {
            source.name.partition("-py3")[0] if isinstance(source, Path) else name
            for name, source in self.build(*arguments, **details).packages.items()
        } - {"map_reduce"}


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    laptop = Laptop(tmp_path)
    monkeypatch.setattr("importlib.metadata.distributions", laptop.packages.values)
    monkeypatch.setattr("importlib.metadata.distribution", laptop.packages.__getitem__)
    monkeypatch.setattr(requirements, "subprocess", SimpleNamespace(run=laptop.run_pip))
    monkeypatch.setattr(requirements, "find_spec", lambda _: True)
    monkeypatch.setattr(requirements, "describe_platform", lambda: HERE)
    monkeypatch.setattr(wheels, "PACKAGE", tmp_path / "clone/map_reduce")
    monkeypatch.setattr(wheels, "digest_code", lambda: "code")
    return laptop


def test_extra_is_sent_with_all_of_its_packages_or_not_at_all(laptop):
    laptop.install("sheets", "xml[fast]", "unused; extra == 'more'", f"local{ON_NO_HOST}")
    laptop.install("xml", "sheets", "speed; extra == 'fast'")
    laptop.install("unused")
    assert (laptop.send("extras"), laptop.notes) == ({"base"}, "")
    laptop.install("speed")
    assert laptop.send("none") == {"base"}
    assert laptop.send("extras") == {"base", "sheets", "xml", "speed"}
    assert laptop.notes == "sending the extras excel"
    assert laptop.send("all") == {"base", "sheets", "xml", "speed", "unused"}
    assert laptop.notes.endswith("sending 5 of the 5 packages on this machine")
    assert not laptop.pip_runs
    del laptop.packages["base"]
    with pytest.raises(ConfigError, match="base is not installed here"):
        laptop.send("none")


def test_package_that_conflicts_with_requirements_is_omitted(laptop):
    laptop.install("sheets", "shared<1")
    laptop.install("lz4", "shared>=1")
    laptop.install("shared")
    laptop.index = {"shared": "12"}
    for scope in ("extras", "all"):
        assert laptop.send(scope, "shared==2") == {"base", "lz4", "shared-2"}
        assert "sheets needs shared<1, but the requirements specify 2" in laptop.notes
        assert "shared is 2 for the hosts but 1 on this machine" in laptop.notes
    # A conflict that also exists on this machine is tolerated.
    assert laptop.send("extras", "shared") == {"base", "lz4", "sheets", "shared-1"}
    assert laptop.notes == "sending the extras excel, lz4"


def test_only_packages_from_an_index_are_downloaded_if_they_cannot_be_copied(laptop):
    laptop.install("base", tag=COMPILED)
    laptop.install("fast", tag=COMPILED)
    laptop.install("gone", tag=COMPILED)
    laptop.install("private", tag=COMPILED, **{"direct_url.json": '{"url": "x"}'})
    laptop.install("edited", **{"direct_url.json": '{"dir_info": {"editable": true}}'})
    laptop.install("linked", tag=COMPILED, INSTALLER="conda\n", **{"direct_url.json": '{"a": 1}'})
    laptop.install("pure", INSTALLER="conda\n")
    laptop.index = dict.fromkeys(("base", "fast", "private", "linked"), "12")
    assert laptop.send("all") == {"base", "fast", "gone", "private", "linked-1", "pure"}
    assert "edited 1 is editable" in laptop.notes
    assert laptop.send("all", platform=OTHER) == {"base-1", "fast-1", "linked-1", "pure"}
    assert "is not from an index" in laptop.notes
    assert "pip found no wheel of it for aarch64" in laptop.notes
    assert {words[0] for words in laptop.pip_runs} == {"download"}
    laptop.send("all", platform=OTHER)
    (retried,) = laptop.pip_runs
    assert "gone==1" in retried


def test_dependency_that_only_hosts_need_is_downloaded_or_reported(laptop):
    other = OTHER._replace(machine="other")
    laptop.install("lz4", "helper; platform_machine == 'other'")
    assert laptop.send("extras", platform=other) == {"base"}
    assert "lz4 needs helper on the hosts only" in laptop.notes
    laptop.index = {"helper": "1"}
    for scope in ("extras", "all"):
        assert laptop.send(scope, platform=other) == {"base", "lz4", "helper-1"}


def test_only_conflicting_local_versions_are_dropped_as_constraints(laptop):
    laptop.install("left")
    laptop.install("right")
    laptop.index = {"left": "12", "right": "12"}
    assert laptop.send("none", "left==2\nright") == {"base", "left-2", "right-1"}
    laptop.index["right"] = "2"
    assert laptop.send("none", "right") == {"base", "right-2"}
    with pytest.raises(HostError, match=r"cannot get the packages for x86_64 \(no other\)"):
        laptop.send("none", "other")


def test_pip_runs_again_only_if_requirements_or_local_packages_can_have_changed(laptop):
    laptop.index = {"left": "1", "right": "1"}
    for text, runs in (("left", 1), ("left", 0), ("right", 1), ("./left", 1), ("./left", 1)):
        laptop.build("none", text)
        assert len(laptop.pip_runs) == runs
    laptop.build("none", "left")
    laptop.install("new")
    laptop.build("none", "left")
    assert [words[0] for words in laptop.pip_runs] == ["wheel"]
    assert len([*laptop.folder.glob("kept/*/*")]) == 1


def test_included_requirements_are_read_once_despite_cycles(tmp_path):
    (tmp_path / "sub").mkdir()
    (tmp_path / "a.txt").write_text("-r sub/b.txt\n-r https://example.invalid/x")
    (tmp_path / "sub/b.txt").write_text("second\n--constraint=c.txt")
    (tmp_path / "sub/c.txt").write_text("third\n-c b.txt")
    text = requirements.read_requirements(tmp_path / "a.txt")
    assert (text.count("second"), text.count("third")) == (1, 1)


def test_release_name_and_wheels_reflect_package_files(laptop, tmp_path):
    files = {"base.py": "one", "base.pyc": "", "../../../bin/made": "", "../../../../out": ""}
    files |= {"../../../bin/tool": "#!/x/python\ncode", "../../../bin/sh": "#!/bin/sh\n"}
    files |= {"../../../share/data": "#!python3\n"}
    laptop.install("base", files=files, **{"entry_points.txt": "[console_scripts]\nmade = a:b"})
    built = laptop.build("none")
    library, base = (zipfile.ZipFile(path) for path in built.pack(tmp_path))
    with library, base:
        assert {name: base.read(name) for name in base.namelist()} == {
            "base.py": b"one",
            "base.data/data/bin/tool": b"#!python\ncode",
            "base.data/data/bin/sh": b"#!/bin/sh\n",
            "base.data/data/share/data": b"#!python3\n",
        }
        assert built.installed_bytes == sum(e.file_size for e in library.filelist + base.filelist)
    assert laptop.build("none").name == built.name
    (laptop.site / "base.py").write_text("two")
    assert laptop.build("none").name != built.name


def test_checksums_of_large_files_equal_those_in_a_wheel(tmp_path):
    contents = {"large.bin": b"first" + bytes(2 << 20), "empty.py": b""}
    with zipfile.ZipFile(tmp_path / "a.whl", "w") as wheel:
        for name, data in contents.items():
            wheel.writestr(name, data)
    assert wheels._list_checksums(contents) == wheels._list_checksums(tmp_path / "a.whl")
