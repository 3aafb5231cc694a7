"""Runs the README's examples, and checks their output."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce.cli.parser import build_parser

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
ITEMS, PIPELINE, STARTUP = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
EXPECTED = {"hello": 2, "world": 2, "distributed": 1, "computing": 1, "of": 1, "mapreduce": 1}


@pytest.mark.parametrize("program", [ITEMS, PIPELINE], ids=["items", "pipeline"])
@pytest.mark.long
def test_readme_program_prints_documented_output(program):
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=60
    )
    assert done.stdout.splitlines() == re.findall(r"^#> (.*)", program, re.MULTILINE), done.stderr
    assert done.returncode == 0


@pytest.mark.long
def test_readme_snippet_prints_documented_output(tmp_path):
    script = tmp_path / "snippet.py"
    script.write_text(STARTUP)
    done = subprocess.run(
        [sys.executable, script], capture_output=True, text=True, timeout=60, check=True
    )
    first, second = done.stdout.splitlines()
    assert first == "Processing..."
    prefix = "Word counts: "
    assert second.startswith(prefix)
    assert eval(second[len(prefix) :]) == EXPECTED
    assert str(EXPECTED) in README
    (announcement,) = done.stderr.splitlines()
    assert "running locally" in announcement


@pytest.mark.parametrize("command", ["node", "cluster", "status", "run", "stop"])
def test_every_command_is_in_the_readme_and_has_help(command, capsys):
    assert f"map-reduce {command}" in README
    with pytest.raises(SystemExit) as end:
        build_parser().parse_args([command, "--help"])
    assert end.value.code == 0
    assert "usage: map-reduce" in capsys.readouterr().out


def test_readme_commands_parse():
    commands = re.findall(r"^    map-reduce (.*?)(?:\s+#.*)?$", README, re.MULTILINE)
    assert len(commands) >= 6
    for command in commands:
        arguments = [word.strip('"') for word in command.split()]
        assert build_parser().parse_args(arguments).command


def test_links_of_the_packaged_readme_point_to_files_of_the_repository(tmp_path):
    copy = tmp_path / "README.md"
    copy.write_text(README, encoding="utf-8")
    script = ROOT / "scripts/lib/absolute_links.py"
    subprocess.run([sys.executable, script, copy, "https://git.example/a/", "c0ffee"], check=True)
    packaged = copy.read_text(encoding="utf-8")
    prefix = re.compile(r"https://git\.example/a/(blob|raw)/c0ffee/")
    assert prefix.sub("", packaged) == README
    for url in re.findall(r"\]\(([^)#]+)", packaged):
        _, view, path = prefix.split(url)
        assert (ROOT / path).is_file()
        assert (view == "raw") == path.endswith((".png", ".svg"))
