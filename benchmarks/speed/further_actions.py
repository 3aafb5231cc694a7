"""Measure a further tiny action in a script whose own module imports large packages.

    python benchmarks/run.py speed/further_actions [--rounds 3] [--actions 7] [--other-python PATH]

Each action gets new workers, so the standard ``Pool`` is created for each action too. A cell is the
median time of a script's actions after two warm-ups, in the fastest round. ``--other-python`` adds
another version of map-reduce. Needs fork, pandas, pydantic, urllib3 and Django.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from lib import measure

PLAIN_MODULE = """
def scale(number):
    return 3 * number
"""

DATA_MODULE = """
import numpy as np
import pandas as pd
from pydantic import BaseModel

class Settings(BaseModel):
    factor: int = 3

SETTINGS = Settings()

def scale(number):
    return int(np.int64(number)) * SETTINGS.factor * int(pd.notna(number))
"""

WEB_MODULE = """
import django.db.models
import urllib3

def scale(number):
    host = urllib3.util.parse_url("http://abc/").host
    return number * len(host) * len(django.db.models.Q(a=number))
"""


class Case(NamedTuple):
    name: str
    module: str
    preload: str = ""


CASES = (
    Case("nothing", PLAIN_MODULE),
    Case("NumPy, pandas and pydantic", DATA_MODULE),
    Case("urllib3 and Django", WEB_MODULE),
    Case("the same, with MAP_REDUCE_PRELOAD", WEB_MODULE, "urllib3,django.db.models"),
)


def time_case(
    case: Case, commands: Mapping[str, list[str]], rounds: int, env: Mapping[str, str]
) -> list[list[str]]:
    """Return a table row for each kind of action, with the milliseconds of each contender."""
    least_s = defaultdict[tuple[str, str], float](lambda: math.inf)
    results = set()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "shop.py").write_text(case.module)
        variables = {**env, "PYTHONPATH": folder, "MAP_REDUCE_PRELOAD": case.preload}
        for number in range(rounds):
            print(f"round {number + 1}/{rounds}: {case.name}", file=sys.stderr, flush=True)
            for name, command in commands.items():
                output = measure.run(command, variables)
                report = json.loads(output.splitlines()[-1])
                results.add(repr(report["results"]))
                for action, median_s in report["medians_s"].items():
                    least_s[action, name] = min(least_s[action, name], median_s)
    if len(results) > 1:
        raise RuntimeError(f"the results differ for: {case.name}")
    return [
        [case.name, action, *(f"{1000 * least_s[action, name]:.0f}" for name in commands)]
        for action in ("map", "pipeline")
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Time further tiny actions.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--actions", type=int, default=7)
    parser.add_argument("--other-python", metavar="PATH")
    arguments = parser.parse_args()
    program = str(measure.CONTENDERS / "small_actions.py")
    actions = str(arguments.actions)
    commands = {
        "new Pool": [sys.executable, program, "pool", actions],
        "map-reduce": [sys.executable, program, "ours", actions],
    }
    if arguments.other_python:
        commands["other version"] = [arguments.other_python, program, "ours", actions]
    with measure.isolated_environment() as env:
        rows = [row for case in CASES for row in time_case(case, commands, arguments.rounds, env)]
    print(f"\nMilliseconds for a further action. {measure.describe_machine()}")
    measure.print_table(("the module imports", "action", *commands), rows)


if __name__ == "__main__":
    main()
