"""Which wheels ``up`` collects, with a real pip and a folder in place of an index."""

import json
import zipfile
from importlib.metadata import PathDistribution

import pytest

from map_reduce.ssh_setup import release, requirements
from map_reduce.ssh_setup.agent import describe_platform
from map_reduce.ssh_setup.hosts import HostError
from map_reduce.ssh_setup.planning import HostPlatform

pytestmark = pytest.mark.long
pytest.importorskip("pip")

HERE = HostPlatform(*describe_platform())


def write_wheel(folder, name, version, *needs, code=""):
    stem = f"{name}-{version}"
    about = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}"]
    about += [f"Requires-Dist: {need}" for need in needs]
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", code)
        wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(about))
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")


@pytest.fixture
def build(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))

    def build(text, **installed):
        for module in (release, requirements):
            monkeypatch.setattr(module, "installed_versions", lambda: installed)
        (tmp_path / "requirements.txt").write_text(text)
        (tmp_path / "packed").mkdir(exist_ok=True)
        return release.build_release(
            HERE, tmp_path / "requirements.txt", tmp_path / "packed", tmp_path / "kept"
        )

    return build


def fetched(built):
    return {path.name.partition("-py3")[0] for path in built.wheels if "-py3" in path.name}


def test_one_other_version_leaves_the_rest_as_on_this_machine(build, tmp_path):
    for name in ("left", "right"):
        write_wheel(tmp_path, name, 1)
        write_wheel(tmp_path, name, 2)
    built = build("left==2\nright\n", left="1", right="1")
    assert fetched(built) == {"left-2", "right-1"}
    assert built.differences == ("left is 2 for the hosts and 1 on this machine",)


def test_a_package_can_depend_on_this_library_and_never_gets_a_strangers(build, tmp_path):
    write_wheel(tmp_path, "mine", 1, "map-reduce[lz4]")
    write_wheel(tmp_path, "lz4", 99)
    write_wheel(tmp_path, "map_reduce", 99, "missing")
    assert fetched(build("mine")) == {"mine-1", "lz4-99"}


def test_a_change_in_a_local_package_makes_a_new_release(build, tmp_path):
    names = []
    for code in ("first", "second"):
        write_wheel(tmp_path, "mine", 1, code=code)
        names.append(build("./mine-1-py3-none-any.whl").name)
    assert names[0] != names[1]


def test_a_package_that_does_not_exist_is_named(build):
    with pytest.raises(HostError, match=r"nowhere.*correct the requirements"):
        build("nowhere")


def test_an_installed_library_sends_the_c_sources_of_its_clone(tmp_path, monkeypatch):
    source = tmp_path / "my clone" / "native" / "kernel.c"
    source.parent.mkdir(parents=True)
    source.touch()
    (tmp_path / "direct_url.json").write_text(json.dumps({"url": source.parents[1].as_uri()}))
    monkeypatch.setattr(release, "PACKAGE", tmp_path / "site-packages" / "map_reduce")
    monkeypatch.setattr("importlib.metadata.distribution", lambda _: PathDistribution(tmp_path))
    assert release._find_native_sources() == [source]
