"""The release comparison detects breaking changes, and only accepts those in the changelog."""

import os
import re
import subprocess
import sys

import pytest
from accepted_differences import ACCEPTED
from compare_releases import Comparison, compare, describe_breaks, is_promised, select_accepted
from plain_programs import find_break
from random_programs import draw_program
from release_runs import FIRST_RUN, SECOND_RUN, UPGRADED_RUN, Difference, find_differences
from releases import COMMITS, LAST_RELEASE, ROOT, SHARED_FOLDER_VARIABLE, parse_version

from map_reduce._version import VERSION


@pytest.mark.parametrize("accepted", ACCEPTED, ids=lambda one: one.rule.__name__)
def test_the_changelog_names_each_accepted_difference(accepted):
    pages = ROOT / "CHANGELOG.md", ROOT / "docs/earlier-releases.md"
    changelog = "".join(page.read_text(encoding="utf-8") for page in pages)
    section = changelog.split(f"\n## {accepted.version}\n")[1].split("\n## ")[0]
    assert accepted.words in " ".join(section.split())


def test_releases_are_in_numeric_order_and_precede_current_version():
    versions = [*map(parse_version, [*COMMITS, VERSION])]
    assert versions == sorted(set(versions))


@pytest.mark.long
def test_generated_program_is_deterministic_and_compiles():
    for seed in range(200):
        assert draw_program(seed) == draw_program(seed)
        compile(draw_program(seed), f"seed {seed}", "exec")


@pytest.mark.parametrize("step", [".map(draw)", "show_log(", "check", "split, "])
def test_programs_generated_in_ci_cover_key_features(step):
    count = re.search(r"releases --seed 0 --programs (\d+)", (ROOT / ".ci/run").read_text())[1]
    programs = map(draw_program, range(int(count)))
    assert any(step in program and '"id": list(range(0))' not in program for program in programs)


@pytest.mark.long
def test_comparison_fails_in_clone_without_release_commit(tmp_path, monkeypatch):
    monkeypatch.delenv(SHARED_FOLDER_VARIABLE, raising=False)
    subprocess.run(["git", "init", "--quiet", "--bare", tmp_path], check=True)
    folders = os.pathsep.join([str(ROOT / "tests/support"), str(ROOT / "benchmarks")])
    variables = {"GIT_DIR": str(tmp_path), "PYTHONPATH": folders}
    command = [sys.executable, ROOT / "tests/upgrades/compare_releases.py"]
    ended = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert ended.returncode == 1
    assert re.search(f"FAILED.* {LAST_RELEASE}.*git fetch --unshallow", ended.stdout)


FORGETS_AFTER_UPGRADE = """
cache = pathlib.Path(CODE.name)
print("paid calls:", int(not cache.exists()))
cache.touch()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("print(1)", "no break"),
        ("print(CODE)", "first run differs"),
        (FORGETS_AFTER_UPGRADE, "release's cache differs"),
        ("print(1); 1 / 0", "ZeroDivisionError"),
        ("", "printed nothing"),
    ],
    ids=["equal", "different", "paid again", "failing", "silent"],
)
def test_a_plain_program_passes_only_with_equal_output(tmp_path, text, expected):
    program = tmp_path / "program.py"
    program.write_text(f'import os, pathlib\nCODE = pathlib.Path(os.environ["PYTHONPATH"])\n{text}')
    assert expected in (find_break(tmp_path.parent, program, LAST_RELEASE, None) or "no break")


DIFFERS_ONCE = """
marker = pathlib.Path(os.environ["MARKER"])
print(marker.exists())
marker.touch()
"""
REAL_TIME = "# Depends on real time: it says so.\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "has_break", "retries"),
    [
        (DIFFERS_ONCE, True, 0),
        (REAL_TIME + DIFFERS_ONCE, False, 1),
        (REAL_TIME + "print(os.environ['PYTHONPATH'])", True, 2),
    ],
    ids=["unmarked", "stall", "break"],
)
def test_only_real_time_programs_are_retried(
    tmp_path, monkeypatch, capsys, text, has_break, retries
):
    monkeypatch.setenv("MARKER", str(tmp_path / "marker"))
    program = tmp_path / "program.py"
    program.write_text(f"import os, pathlib\n{text}")
    assert bool(find_break(tmp_path.parent, program, LAST_RELEASE, None)) == has_break
    assert capsys.readouterr().out.count("REPEATED program - it says so.") == retries


ITEMS, CALLS = "line 5, items", "line 6, paid calls"


@pytest.mark.parametrize(
    ("old", "new", "labels"),
    [
        ({ITEMS: "[1]"}, {ITEMS: "[1]"}, []),
        ({ITEMS: "[1]"}, {ITEMS: "[1.0]"}, [ITEMS]),
        ({ITEMS: "[1]"}, {}, [ITEMS]),
        ({CALLS: "10"}, {CALLS: "9"}, []),
        ({CALLS: "9"}, {CALLS: "10"}, [CALLS]),
        ({ITEMS: "[1]", CALLS: "0"}, {"line 4, error": "MapError"}, ["line 4, error"]),
        ({"line 4, error": "MapError"}, {ITEMS: "[1]"}, []),
        ({"line 4, error": "MapError"}, {"line 4, error": "OutputError"}, []),
    ],
)
def test_comparison_detects_changed_output_new_errors_and_extra_calls(old, new, labels):
    found = find_differences({(0, FIRST_RUN): old}, {(0, FIRST_RUN): new})
    assert [one.label for one in found] == labels


def test_cache_misses_after_upgrade_are_reported_as_difference():
    old = {(0, FIRST_RUN): {CALLS: "5"}, (0, SECOND_RUN): {CALLS: "0"}}
    found = find_differences(old, {(0, UPGRADED_RUN): {CALLS: "5"}})
    assert list(found) == [Difference(0, UPGRADED_RUN, CALLS, "0", "5")]


def test_known_difference_is_accepted_only_for_release_that_introduced_it():
    assert select_accepted((0, 5, 0), (0, 6, 0))
    assert not select_accepted((0, 6, 0), (0, 7, 0))


@pytest.mark.parametrize(
    ("run", "label", "old", "applies_to_all"),
    [
        (UPGRADED_RUN, CALLS, "0", True),
        (UPGRADED_RUN, "line 4, error", None, True),
        (UPGRADED_RUN, ITEMS, "[1]", False),
        (FIRST_RUN, CALLS, "0", False),
    ],
)
def test_releases_before_the_last_are_only_compared_by_paid_calls(run, label, old, applies_to_all):
    difference = Difference(0, run, label, old, "5")
    assert is_promised(parse_version(LAST_RELEASE), difference)
    assert is_promised((0, 4, 0), difference) == applies_to_all


def test_failure_report_shows_program_and_reproduction_command():
    difference = Difference(7, SECOND_RUN, ITEMS, f"{'x' * 900}12.99", f"{'x' * 900}12.990")
    text = describe_breaks(Comparison("0.4.0", [difference], [], 1), "0.5.0")
    assert "scripts/suites/releases --old 0.4.0 --new 0.5.0 --seed 7\n" in text
    assert draw_program(7) in text
    assert "x12.99\n" in text
    assert "x12.990\n" in text


def list_calculated_ints(text):
    return re.findall(r"""['"]int_\d+['"]: ?(-?\d+)""", text or "")


NINE_PLACES = re.compile(r"\.\d\d0{7}\b|0E-9")
AFTER_SAVING = r'Parquet\("out/\d+/saved.*\n'
DECIMALS = r'(to_rows|"net": Decimal)(.|\n)*'

# For each breaking change: a pattern for the affected programs, and a predicate that detects it.
KNOWN_BREAKS = {
    "nine places": (
        DECIMALS + AFTER_SAVING,
        lambda one: one.subject in ("items", "saved text") and NINE_PLACES.search(one.new or ""),
    ),
    "Decimals that overflow in frames": (
        DECIMALS + AFTER_SAVING + r'.*append_column\("decimal',
        lambda one: one.old is None and "Decimal precision out of range" in one.new,
    ),
    "int32 that overflows in frames": (
        r"string\(\), pa.int32\(\), pa.int32(.|\n)*" + AFTER_SAVING + ".*map_batches",
        lambda one: one.old and list_calculated_ints(one.old) != list_calculated_ints(one.new),
    ),
    "an empty column that is saved as text": (
        r'\[None(, None)*\](.|\n)*"infer"(.|\n)*show_parquet',
        lambda one: "in Parquet" in one.subject and (one.old, one.new) == ("null", "string"),
    ),
    "calls in each run after a sorted persist": (
        r"sort.*\n.*persist(.|\n)*map\(ask\)",
        lambda one: (one.run, one.subject) == (SECOND_RUN, "paid calls"),
    ),
    "slow work that is repeated after an edit": (
        "show_reuse",
        lambda one: one.subject == "runs from the start",
    ),
}


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.timeout(1200)
def test_random_programs_detect_known_breaking_changes(tmp_path):
    """To save time, this only runs the first five matching programs for each breaking change.

    If the generator changes and misses one, increase the weights of the relevant steps.
    """
    candidates = {
        name: [seed for seed in range(300) if re.search(steps, draw_program(seed))][:5]
        for name, (steps, _) in KNOWN_BREAKS.items()
    }
    [comparison] = compare(tmp_path, ["0.4.0"], "0.5.0", sorted(set().union(*candidates.values())))
    missed = [
        name
        for name, (_, fits) in KNOWN_BREAKS.items()
        if not any(one.seed in candidates[name] and fits(one) for one in comparison.breaks)
    ]
    assert missed == []
