"""Tests which wheels ``up`` collects, using real pip and a local folder as the index."""

import subprocess
import venv
import zipfile
from importlib.metadata import PathDistribution

import pytest

from map_reduce.cli import main
from map_reduce.cli.ssh_setup import package_choice, requirements, state
from map_reduce.cli.ssh_setup import wheels as release
from map_reduce.cli.ssh_setup.agent import KERNEL_SOURCES, describe_platform, unpack_wheel
from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.planning import HostPlatform

pytest.importorskip("pip")

HERE = HostPlatform(*describe_platform())
OTHER = HostPlatform("linux", "other", (2, 28))

COPYING_BACKEND = """
import glob, shutil
def build_wheel(folder, *_, **__):
    (name,) = glob.glob("*.whl")
    shutil.copy(name, folder)
    return name
"""


def write_wheel(folder, name, version, *needs, code="", tag="any"):
    stem = f"{name}-{version}"
    about = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}"]
    about += [f"Requires-Dist: {need}" for need in needs]
    with zipfile.ZipFile(folder / f"{stem}-py3-none-{tag}.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", code)
        wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(about))
        wheel.writestr(f"{stem}.dist-info/WHEEL", f"Wheel-Version: 1.0\nTag: py3-none-{tag}\n")


@pytest.fixture
def build(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))

    def build(text, **installed):
        for module in (release, requirements):
            monkeypatch.setattr(module, "installed_versions", lambda: installed)
        (tmp_path / "requirements.txt").write_text(text)
        return release.build_release(HERE, "none", tmp_path / "requirements.txt", tmp_path / "kept")

    return build


def fetched(built):
    wheels = [source for source in built.packages.values() if not isinstance(source, dict)]
    return {path.name.partition("-py3")[0] for path in wheels}


@pytest.mark.slow
def test_pinning_one_package_does_not_upgrade_others(build, tmp_path):
    for name in ("left", "right"):
        write_wheel(tmp_path, name, 1)
        write_wheel(tmp_path, name, 2)
    built = build("left==2\nright\n", left="1", right="1")
    assert fetched(built) == {"left-2", "right-1"}
    (note,) = built.notes
    assert note.startswith("left is 2 for the hosts but 1 on this machine;")


@pytest.mark.long
def test_dependency_on_this_library_is_never_fetched_from_index(build, tmp_path):
    write_wheel(tmp_path, "mine", 1, "map-reduce[lz4]")
    write_wheel(tmp_path, "lz4", 99)
    write_wheel(tmp_path, "map_reduce", 99, "missing")
    assert fetched(build("mine")) == {"mine-1", "lz4-99"}


@pytest.mark.slow
def test_changed_local_package_creates_new_release(build, tmp_path):
    names = []
    for code in ("first", "second"):
        write_wheel(tmp_path, "mine", 1, code=code)
        names.append(build("./mine-1-py3-none-any.whl").name)
    assert names[0] != names[1]


@pytest.mark.long
def test_nonexistent_package_is_named_in_error(build):
    with pytest.raises(HostError, match=r"nowhere.*correct the requirements"):
        build("nowhere")


@pytest.mark.long
def test_environment_markers_are_evaluated_for_target_hosts(build, tmp_path):
    there, here = "platform_machine == 'other'", "platform_machine != 'other'"
    write_wheel(tmp_path, "model", 1, f"driver; {there}", f"apple; {here}")
    write_wheel(tmp_path, "driver", 1, tag=OTHER.wheel_tags()[0])
    write_wheel(tmp_path, "tool", 1)
    (tmp_path / "requirements.txt").write_text(f"model\ntool; {there}\npear; {here}")
    wheels = requirements.fetch_wheels(OTHER, [], tmp_path / "requirements.txt", tmp_path / "kept")
    assert wheels.keys() == {"model", "driver", "tool"}


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["any", "macosx_11_0_arm64"])
def test_local_project_is_built_for_other_platform_unless_compiled(build, tmp_path, tag):
    (project := tmp_path / "project").mkdir()
    (project / "backend.py").write_text(COPYING_BACKEND)
    (project / "pyproject.toml").write_text(
        "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']"
    )
    write_wheel(project, "mine", 1, "tool", tag=tag)
    write_wheel(tmp_path, "tool", 1)
    (path := tmp_path / "requirements.txt").write_text("./project  # mine")
    if tag == "any":
        assert {*requirements.fetch_wheels(OTHER, [], path, tmp_path / "kept")} == {"mine", "tool"}
    else:
        with pytest.raises(HostError, match="mine has compiled code"):
            requirements.fetch_wheels(OTHER, [], path, tmp_path / "kept")


@pytest.mark.parametrize("folder", ["native", KERNEL_SOURCES], ids=["clone", "installed"])
def test_library_is_sent_with_c_sources(tmp_path, monkeypatch, folder):
    (source := tmp_path / folder / "kernel.c").parent.mkdir(parents=True)
    (package := tmp_path / "map_reduce").mkdir(exist_ok=True)
    source.touch()
    (package / ".DS_Store").touch()
    monkeypatch.setattr(release, "PACKAGE", package)
    files = {
        name: path for name, path in release._list_library_files().items() if "-info/" not in name
    }
    assert files == {f"{KERNEL_SOURCES}/kernel.c": source}


class Laptop:
    """A Python environment with this library's dependencies, plus any that the test installs."""

    def __init__(self, folder):
        self.folder, self.site = folder, folder / "env/lib/python/site-packages"
        self.packages = package_choice.find_dependencies(HERE)
        self.base = {*self.packages, "map_reduce"}

    def install(self, name, *needs, tag="any", files=(), **about):
        info = self.site / f"{name}-1.dist-info"
        lines = [f"Name: {name}", "Version: 1", *(f"Requires-Dist: {need}" for need in needs)]
        about |= {"METADATA": "\n".join(lines), "WHEEL": f"Tag: py3-none-{tag}"}
        files = {f"{name}.py": "", **dict(files)}
        files |= {f"{info.name}/{title}": text for title, text in about.items()}
        info.mkdir(parents=True, exist_ok=True)
        for path, text in {**files, f"{info.name}/RECORD": ",,\n".join([*files, ""])}.items():
            (self.site / path).parent.mkdir(parents=True, exist_ok=True)
            (self.site / path).write_text(text)
        self.packages[name] = PathDistribution(info)

    def build(self, scope, text=""):
        (path := self.folder / "requirements.txt").write_text(text)
        return release.build_release(HERE, scope, path if text else None, self.folder / "kept")

    def send(self, scope, text=""):
        built = self.build(scope, text)
        return built.packages.keys() - self.base, "\n".join(built.notes)


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    laptop = Laptop(tmp_path)
    for module in (package_choice, requirements):
        monkeypatch.setattr(module, "installed_packages", lambda: laptop.packages)
    return laptop


@pytest.mark.long
def test_package_scope_selects_which_packages_are_sent(laptop):
    laptop.install("openpyxl", "xml", "unused; extra == 'more'", "old; python_version < '3'")
    laptop.install("xml", "openpyxl")
    laptop.install("unused")
    laptop.install("fsspec", "aiohttp; extra == 'http'")
    assert laptop.send("none") == (set(), "")
    assert laptop.send("extras") == ({"openpyxl", "xml"}, "sending the extras excel")
    assert laptop.send("all")[0] == {"openpyxl", "xml", "unused", "fsspec"}


@pytest.mark.slow
@pytest.mark.parametrize("scope", ["extras", "all"])
def test_package_conflicting_with_requirements_is_not_sent(laptop, tmp_path, scope):
    laptop.install("s3fs", "shared==1")
    laptop.install("lz4", "shared>=1")
    laptop.install("shared")
    write_wheel(tmp_path, "shared", 2)
    sent, notes = laptop.send(scope, "shared==2")
    assert sent == {"lz4", "shared"}
    assert (
        "not sent: s3fs needs shared==1, but the requirements specify 2; change them, or" in notes
    )
    write_wheel(tmp_path, "s3fs", 9999, "shared==2")
    sent, notes = laptop.send(scope, "shared==2\ns3fs==9999")
    assert sent == {"lz4", "shared", "s3fs"}
    assert "not sent" not in notes


@pytest.mark.slow
def test_unsendable_packages_are_reported_and_others_are_sent(laptop, tmp_path, monkeypatch):
    monkeypatch.setattr(package_choice, "is_compatible_with_local_platform", lambda _: False)
    monkeypatch.setattr(release, "can_copy", lambda *_: True)
    laptop.install("mine", **{"direct_url.json": '{"dir_info": {"editable": true}}'})
    laptop.install("private", tag="macosx", **{"direct_url.json": '{"url": "file:///private"}'})
    laptop.install("apple", tag="macosx")
    laptop.install("pyarrow", tag="macosx")
    laptop.install("linked", tag=HERE.wheel_tags()[0], INSTALLER="conda\n")
    laptop.install("pure", INSTALLER="conda\n")
    for name, version in [("mine", 1), ("private", 1), ("apple", 2), ("pyarrow", 1)]:
        write_wheel(tmp_path, name, version)
    sent, notes = laptop.send("all")
    assert sent == {"pyarrow", "pure"}
    assert "not sent: mine 1 is editable" in notes
    assert "not sent: private 1 has no files here that the hosts can use, and is not from" in notes
    assert "not sent: apple 1 has no files here that the hosts can use, and pip found no" in notes
    assert "not sent: linked 1 is from conda, and pip found no wheel" in notes
    (tmp_path / "pyarrow-1-py3-none-any.whl").unlink()
    assert laptop.send("extras") == ({"pyarrow"}, "sending the extras parquet")


@pytest.mark.slow
@pytest.mark.parametrize("scope", ["add_extras", "add_all"])
def test_dependency_needed_only_on_hosts_is_fetched_or_reported(laptop, tmp_path, scope):
    def choose():
        choice = package_choice.PackageChoice(OTHER, laptop.base, {}, laptop.folder)
        getattr(choice, scope)()
        return choice

    laptop.packages.clear()
    laptop.install("lz4", "driver; platform_machine == 'other'")
    assert "lz4 needs driver on the hosts only" in choose().notes[0]
    write_wheel(tmp_path, "driver", 1, "tool")
    write_wheel(tmp_path, "tool", 1)
    assert choose().chosen.keys() == {"lz4", "driver", "tool"}


@pytest.mark.long
def test_release_name_is_computed_from_package_contents(laptop, monkeypatch):
    monkeypatch.delattr(release, "_write_wheel")
    names = []
    for code in ("one", "one", "two"):
        laptop.install("lz4", files={"lz4.py": code})
        names.append(laptop.build("extras").name)
    assert names[0] == names[1] != names[2]


@pytest.mark.long
def test_package_scripts_and_data_files_work_on_host(laptop, tmp_path):
    code = "import sys; print(open(sys.prefix + '/share/word').read())"
    files = {"../../../bin/tool": f"#!/laptop/python\n{code}", "../../../share/word": "hello"}
    laptop.install("tool", files=files)
    built = laptop.build("all")
    (wheel,) = built._replace(packages={"tool": built.packages["tool"]}).pack(tmp_path)
    venv.create(host := tmp_path / "host", symlinks=True)
    unpack_wheel(wheel, host, *host.glob("lib/*/site-packages"))
    assert subprocess.check_output([host / "bin/tool"], text=True) == "hello\n"


def test_package_scope_persists_until_flag_changes_it(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(
        "map_reduce.cli.ssh_setup.up.start_cluster_nodes",
        lambda wanted, *_: state.save_deployment(wanted) or [],
    )
    scopes = []
    for flags in ([], ["--same-packages"], [], ["--packages=none"], [], ["--packages=extras"]):
        assert main(["up", *flags]) == 0
        scopes.append(state.read_deployment().packages)
    assert scopes == ["extras", "all", "all", "none", "none", "extras"]
