"""Time the headline benchmarks with two installed versions, and report slowdowns. Needs Linux.

    python benchmarks/run.py regression/compare --old-python PATH [--only GROUP[/PROGRAM] ...]

``scripts/measure/releases`` installs both versions and then runs this program. Both interpreters
need NumPy, pandas, Pillow and pyarrow. The interpreter that runs this program also needs psutil and
tpchgen-cli. ``benchmarks/README.md`` explains the output.

The exit status is 1 if a slowdown is confirmed, a program fails, or the results differ.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import shutil
import statistics
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from lib import measure, usage
from lib.usage import Run
from regression import verdict
from regression.programs import DEFAULT_GROUPS, GROUPS, Prepared, Settings
from regression.verdict import Round
from suite.compare import positive

INSPECT = (
    "import json, platform, map_reduce; from map_reduce.util.native import compiled; "
    "print(json.dumps([map_reduce.__version__, map_reduce.__path__[0], bool(compiled), "
    "platform.python_version()]))"
)
LINE = "{:<30} {:>8} {:>8} {:>6} {:>9} {:>7} {:>7} {:>6}  {}"
HEAD = ("program", "old, s", "new, s", "ratio", "processor", "old, MB", "new, MB", "rounds", "")


def check_installations(pythons: Mapping[str, str]) -> None:
    """Describe and byte-compile both installations. Exit if they cannot be compared fairly."""
    folders = set()
    for name, python in pythons.items():
        try:
            output = measure.run([python, "-c", INSPECT], os.environ)
        except RuntimeError as error:
            sys.exit(f"{python} cannot import map_reduce: it {error}")
        version, folder, is_compiled, python_version = json.loads(output)
        print(f"{name}: map-reduce {version} on Python {python_version}, in {folder}")
        if not is_compiled:
            sys.exit(
                f"The {name} version runs without its C extension. Install it with a C compiler "
                "and Python's headers, and do not set MAP_REDUCE_COMPILED=0."
            )
        folders.add(Path(folder).resolve())
        # Otherwise, the first timed run of an editable installation would compile the bytecode.
        measure.run([python, "-m", "compileall", "-q", folder], os.environ)
    if len(folders) == 1:
        sys.exit(f"Both interpreters import the same installation: {folders.pop()}")


def load_page_cache(paths: Sequence[Path]) -> None:
    """Read the inputs once, so that the version that runs first does not wait for the disk."""
    # Newly generated inputs would otherwise be written to disk during the first runs.
    os.sync()
    with open(os.devnull, "wb") as sink:
        for path in paths:
            for file in filter(Path.is_file, [path, *path.rglob("*")]):
                with file.open("rb") as source:
                    shutil.copyfileobj(source, sink)


def time_program(
    program: Prepared, pythons: Mapping[str, str], rounds: int, extra_rounds: int
) -> dict[str, list[Round]]:
    """Return the rounds of each phase. Raise RuntimeError if a run fails or its result differs."""
    expected: dict[str, object] = {}

    def run_and_check(version: str) -> dict[str, Run]:
        try:
            runs = program.run(pythons[version])
        except RuntimeError as error:
            raise RuntimeError(f"the {version} version failed: {error}") from None
        for phase, run in runs.items():
            first = expected.setdefault(phase, run.result)
            if run.result is not first and not program.are_equal(run.result, first):
                raise RuntimeError(f"the {version} version's result differs from the first run's")
        return {phase: run._replace(result=None) for phase, run in runs.items()}

    load_page_cache(program.inputs)
    return verdict.alternate(run_and_check, rounds, extra_rounds)


def print_line(*cells: object) -> None:
    print(LINE.format(*cells).rstrip(), flush=True)


def format_ratio(ratio: float) -> str:
    return "-" if math.isnan(ratio) else f"{ratio:.2f}"


def print_phase(label: str, rounds: Sequence[Round]) -> tuple[float, float]:
    """Print one line, and return the ratios of the wall times and of the processor times."""
    old, new = map(usage.summarize, zip(*rounds, strict=True))
    ratios = new.wall_s / old.wall_s, new.processor_s / old.processor_s
    seconds = (f"{run.wall_s:#.3g}" for run in (old, new))
    peaks = (f"{run.peak_bytes / 1e6:.0f}" if run.peak_bytes else "-" for run in (old, new))
    cells = *seconds, *map(format_ratio, ratios), *peaks, len(rounds), verdict.judge(rounds)
    print_line(label, *cells)
    return ratios


def compare_group(
    group: str, names: Sequence[str], pythons: Mapping[str, str], flags: argparse.Namespace
) -> list[tuple[str, str]]:
    """Print the lines of a group, and return the verdict and the label of each problem."""
    problems = []
    ratios = []
    for name in names:
        program = f"{group}/{name}"
        try:
            with measure.isolated_environment() as env:
                prepared = GROUPS[group][name](Settings(flags.data, flags.scale, env))
                phases = time_program(prepared, pythons, flags.rounds, flags.extra_rounds)
        except RuntimeError as error:
            print(f"{program}: FAILED: {error}", flush=True)
            problems.append(("FAILED", program))
            continue
        for phase, rounds in phases.items():
            label = f"{program}, {phase}" if phase else program
            ratios.append(print_phase(label, rounds))
            if (outcome := verdict.judge(rounds)) != verdict.OK:
                problems.append((outcome, label))
    if len(ratios) > 1:
        means = (statistics.geometric_mean(column) for column in zip(*ratios, strict=True))
        label = f"{group}: geometric mean of {len(ratios)}"
        print_line(label, "", "", *map(format_ratio, means), "", "", "", "")
    print()
    return problems


def select_programs(only: Sequence[str]) -> dict[str, list[str]]:
    """Return the selected programs by group. Raise ValueError if a name matches nothing."""
    selected: dict[str, list[str]] = {}
    unmatched = set(only)
    for group, programs in GROUPS.items():
        for name in programs:
            if matches := {group, name, f"{group}/{name}"}.intersection(only):
                selected.setdefault(group, []).append(name)
                unmatched -= matches
    if unmatched:
        raise ValueError(f"there is no group or program {min(unmatched)!r}; see --help")
    return selected


def find_interpreter(name: str) -> str:
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"{name!r} is not an executable file")
    # Resolving the symbolic link would leave the virtual environment.
    return os.path.abspath(path)


def parse_flags() -> argparse.Namespace:
    groups = "\n".join(f"  {group:<9} {' '.join(names)}" for group, names in GROUPS.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f'groups and their programs ("large" runs only on request):\n{groups}',
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--old-python", type=find_interpreter, required=True)
    add("--new-python", type=find_interpreter, default=sys.executable, help="default: this one")
    add("--rounds", type=partial(positive, int), default=2, help="runs per program and version")
    add("--extra-rounds", type=partial(positive, int), default=6, help="if a program looks slower")
    add("--only", nargs="+", default=DEFAULT_GROUPS, metavar="NAME", help="groups or programs")
    add("--scale", type=partial(positive, float), default=1.0, help="multiplies the input sizes")
    add("--data", type=Path, default=measure.BENCHMARKS / "data", help="caches the inputs")
    flags = parser.parse_args()
    flags.data = flags.data.resolve()
    try:
        flags.selected = select_programs(flags.only)
    except ValueError as error:
        parser.error(str(error))
    return flags


def main() -> None:
    flags = parse_flags()
    # Results have millions of objects, and no cycles.
    gc.disable()
    # In the top folder of a clone, the source would hide the installed package.
    os.chdir(measure.BENCHMARKS)
    pythons = {"old": flags.old_python, "new": flags.new_python}
    check_installations(pythons)
    print(f"Scale {flags.scale:g}; {measure.describe_machine()}; ratios are new / old\n")
    print_line(*HEAD)
    problems = []
    for group, names in flags.selected.items():
        problems += compare_group(group, names, pythons, flags)
    for outcome, label in sorted(problems):
        print(f"{outcome}: {label}")
    if any(outcome != verdict.UNCLEAR for outcome, _ in problems):
        sys.exit(1)
    print("No slowdown was confirmed, and all results are equal.")


if __name__ == "__main__":
    main()
