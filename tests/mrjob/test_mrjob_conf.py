"""Tests options from the user's mrjob configuration file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from map_reduce.errors import ConfigError
from map_reduce.mrjob import MRJob
from map_reduce.mrjob.conf import RunnerConf, read_conf

BASE = """
runners:
  inline: &all
    cmdenv: {PATH: /base, PYTHONPATH: /lib, TZ: UTC}
    jobconf: {mapreduce.task.timeout: 1000, compress: true}
    setup: [first, second]
    upload_files: $HOME/*.txt
    region: eu-west-1
  hadoop: *all
"""

OWN = """
include: base.conf
runners:
  inline:
    cmdenv: {PATH: /own, PYTHONPATH: !clear , TZ: Europe/Paris}
    jobconf: {mapreduce.task.timeout: null}
    !clear setup: third
    num_cores: 2
  local:
    label: local
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("MRJOB_CONF", raising=False)
    (tmp_path / "base.conf").write_text(BASE)
    (tmp_path / ".mrjob.conf").write_text(OWN)
    for name in ("b.txt", "a.txt"):
        (tmp_path / name).touch()
    return tmp_path


def test_config_files_are_merged_as_in_mrjob(home: Path) -> None:
    assert read_conf(None, None) == RunnerConf(
        cmdenv={"PATH": "/own:/base", "TZ": "Europe/Paris"},
        jobconf={"compress": True},
        upload_files=[f"{home}/a.txt", f"{home}/b.txt"],
        setup=["third"],
        num_cores=2,
        ignored=f"{home}/base.conf has region",
    )


def test_each_runner_has_its_own_options(home: Path) -> None:
    assert read_conf("local", None) == RunnerConf(label="local")
    assert read_conf("10.0.0.5:9000", None).setup == ["first", "second"]
    assert read_conf("emr", None) == RunnerConf()


def test_config_files_can_be_selected_or_disabled(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def of(*arguments: str) -> RunnerConf:
        return read_conf(None, MRJob([*arguments]).options.conf_paths)

    (home / "other.conf").write_text('{"runners": {"inline": {"label": "other"}}}')
    assert of("-c", "~/base.conf", "-c", "~/other.conf").label == "other"
    assert of("-c", "~/base.conf", "--no-conf") == RunnerConf()
    monkeypatch.setenv("MRJOB_CONF", "$HOME/other.conf")
    assert of() == RunnerConf(label="other")


@pytest.mark.parametrize(
    ("text", "ignored"),
    [
        ("runners: [inline]", "must have `runners:`"),
        ("runners: {inline: {cmdenv: TZ}}", "cmdenv of inline: 'TZ' is not a mapping"),
        ("runners: {inline: {num_cores: many}}", "num_cores of inline"),
        ("runners: {", "is neither YAML nor JSON"),
        ("include: no-such.conf", "no-such.conf cannot be read"),
    ],
)
def test_an_error_in_a_configuration_file_names_the_file(
    home: Path, text: str, ignored: str
) -> None:
    (home / ".mrjob.conf").write_text(text)
    with pytest.raises(ConfigError, match=ignored) as raised:
        read_conf(None, None)
    assert str(home) in str(raised.value)


def test_yaml_config_requires_pyyaml(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "yaml", None)
    with pytest.raises(ConfigError, match=r"pip install pyyaml"):
        read_conf(None, None)
