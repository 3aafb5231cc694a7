"""The examples run as documented, and their output matches ``examples/expected``."""

import argparse
import ast
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import map_reduce
from map_reduce import errors

REPOSITORY = Path(__file__).parents[2]
EXAMPLES = REPOSITORY / "examples"
WITH_MODELS = {"embeddings", "label_images"}
"""``test_real_models.py`` runs these examples."""

NAMES = sorted({path.stem for path in EXAMPLES.glob("*.py")} - WITH_MODELS)
PIPELINES = (
    "clean_posts",
    "document_index",
    "join_orders",
    "keywords",
    "label_reviews",
    "load_database",
    "log_sessions",
    "prepare_corpus",
)
"""The examples that take no arguments, and run from the repository root."""

WITH_FILE_FLAG = sorted({*NAMES} - {*PIPELINES, "count_primes", "simulate_queue"})
SAMPLES = {"k_means": "sample.points", "log_summary": "sample.log", "pagerank": "sample.links"}


def run(name, *arguments, cwd):
    return subprocess.run(
        [sys.executable, EXAMPLES / f"{name}.py", *arguments],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        timeout=60,
    )


def output(name, *arguments, cwd):
    done = run(name, *arguments, cwd=cwd)
    assert done.returncode == 0, done.stderr
    assert "MapReduceWarning" not in done.stderr
    return done.stdout


@pytest.fixture
def clone(tmp_path):
    (tmp_path / "examples").symlink_to(EXAMPLES)
    return tmp_path


def test_every_example_has_expected_output_file():
    assert NAMES
    assert sorted(path.stem for path in (EXAMPLES / "expected").glob("*.txt")) == NAMES


def test_readme_links_to_every_example():
    readme = (EXAMPLES / "README.md").read_text()
    assert [path.name for path in EXAMPLES.glob("*.py") if f"({path.name})" not in readme] == []


def expected_of(name):
    return (EXAMPLES / "expected" / f"{name}.txt").read_text()


@pytest.mark.long
@pytest.mark.parametrize("name", sorted({*NAMES} - {"clean_posts", "simulate_queue"}))
def test_an_example_prints_its_expected_output(name, tmp_path, request):
    """The examples omitted here have separate tests, which also check their output."""
    folder = request.getfixturevalue("clone") if name in PIPELINES else tmp_path
    assert output(name, cwd=folder) == expected_of(name)


@pytest.mark.long
def test_clean_posts_saves_nonempty_posts_in_order(clone):
    assert output("clean_posts", cwd=clone) == expected_of("clean_posts")
    files = sorted((clone / "cleaned").iterdir())
    posts = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    assert [post["id"] for post in posts] == [1, 2, 4, 5, 6, 8, 9]
    assert posts[2]["text"] == "The tomatoes need sun and water and a lot more sun"


def library_imports(path):
    """Yield the full name of everything that a program imports from the library."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            names = [prefix + alias.name for alias in node.names]
            yield from (name for name in names if name.startswith("map_reduce."))


def test_examples_import_only_public_names():
    public = {f"map_reduce.{name}" for name in dir(map_reduce)}
    public |= {
        f"map_reduce.errors.{name}"
        for name, value in vars(errors).items()
        if isinstance(value, type) and issubclass(value, Exception)
    }
    imported = {name for path in EXAMPLES.glob("*.py") for name in library_imports(path)}
    assert "map_reduce.Pool" in imported
    assert imported - public == set()


def test_store_once_action_remains_available_for_old_examples(capsys):
    from map_reduce.util.arguments import StoreOnce

    parser = argparse.ArgumentParser()
    parser.add_argument("--file", action=StoreOnce, default="sample.txt")
    assert parser.parse_args([]).file == "sample.txt"
    assert parser.parse_args(["--file", "a.txt"]).file == "a.txt"
    with pytest.raises(SystemExit):
        parser.parse_args(["--file", "a.txt", "--file", "b.txt"])
    assert "takes one value" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("name", WITH_FILE_FLAG)
def test_example_reads_each_given_file_once(name, tmp_path):
    (tmp_path / "empty.txt").touch()
    sample = EXAMPLES / SAMPLES.get(name, "sample.txt")
    arguments = ("--file", "empty.txt", "--file", sample, "--file", sample, "--file", "empty.txt")
    assert output(name, *arguments, cwd=tmp_path) == expected_of(name)


@pytest.mark.long
@pytest.mark.parametrize("name", WITH_FILE_FLAG)
def test_missing_input_file_gives_error_without_traceback(name, tmp_path):
    done = run(name, "--file", "no_such.txt", cwd=tmp_path)
    assert done.returncode == 1
    assert done.stdout == ""
    assert f"{name}: no file 'no_such.txt'" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_resumed_simulation_prints_same_table_as_uninterrupted_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with subprocess.Popen(
        [sys.executable, EXAMPLES / "simulate_queue.py"],
        env={**os.environ, "PYTHONPATH": str(REPOSITORY)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as first:
        assert first.stdout.readline()
        first.send_signal(signal.SIGINT)
        first.communicate(timeout=60)
    assert any((tmp_path / "cache").rglob("keys/*/0-*"))
    assert output("simulate_queue", cwd=tmp_path) == expected_of("simulate_queue")


@pytest.mark.long
def test_word_count_of_several_files(tmp_path):
    (tmp_path / "a.txt").write_text("one two\nTwo THREE three\n")
    (tmp_path / "b.txt").write_text("three don't\r\n")
    assert output("word_count", "--file", "*.txt", "--top", "3", cwd=tmp_path) == (
        "        3  three\n        2  two\n        1  don't\n        7  words, 4 of them distinct\n"
    )


@pytest.mark.long
def test_inverted_index_prints_requested_words(tmp_path):
    (tmp_path / "a.txt").write_text("sea\n\nland and Sea, sea\n")
    arguments = ("--file", "a.txt", "--word", "SEA", "--word", "sky")
    assert output("inverted_index", *arguments, cwd=tmp_path) == "sea: 1, 3\nsky: nowhere\n"


@pytest.mark.long
def test_log_summary_of_an_empty_log(tmp_path):
    (tmp_path / "empty.log").touch()
    first, *_ = output("log_summary", "--file", "empty.log", cwd=tmp_path).splitlines()
    assert first == "0 requests, 0 bytes sent, 0 lines not understood"


@pytest.mark.long
def test_sort_lines_of_several_files(tmp_path):
    (tmp_path / "a.txt").write_text("pear\nApple\n\nfig\n")
    (tmp_path / "b.txt").write_text("fig\napple\n")
    arguments = ("--file", "*.txt")
    assert output("sort_lines", *arguments, cwd=tmp_path) == (
        "   1  Apple\n   1  apple\n   2  fig\n   1  pear\n"
    )
    folded = output("sort_lines", *arguments, "--ignore-case", cwd=tmp_path)
    assert folded.splitlines()[:3] == ["   1  Apple", "   1  apple", "   2  fig"]
