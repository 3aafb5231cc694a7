"""Type-checks user programs with mypy and pyright.

Both check the samples in ``typed/``, the examples, and the programs of the README and the tables
guide. They must report every line that ends in ``# wrong``, and no other line.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
SAMPLES = sorted([*ROOT.glob("tests/public/typed/*.py"), *ROOT.glob("examples/*.py")])

GUIDE_SETTINGS = (
    "# mypy: allow-untyped-defs, allow-untyped-calls, disable-error-code=import-untyped\n"
)
"""The guide's functions have no annotations, and its libraries have no stubs."""


def read_programs(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)


def run(folder, *arguments):
    command = [sys.executable, "-m", *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    assert done.stdout, done.stderr
    return done.stdout


def mypy(folder):
    """Yield the file, the line and the text of each error."""
    (folder / "mypy.ini").write_text(f"[mypy]\nmypy_path = {ROOT}\nfollow_imports = silent\n")
    for line in run(folder, "mypy", "--strict", "--output=json", ".").splitlines():
        if line and (report := json.loads(line))["severity"] == "error":
            yield report["file"], report["line"], report["message"]


def pyright(folder):
    """Yield each error's file, line and message. ``--outputjson`` disables the update check."""
    (folder / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    output = run(folder, "pyright", "--outputjson", "--pythonpath", sys.executable)
    for report in json.loads(output)["generalDiagnostics"]:
        if report["severity"] == "error":
            yield report["file"], report["range"]["start"]["line"] + 1, report["message"]


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_type_checker_flags_exactly_the_marked_lines(check, tmp_path):
    programs = {path.name: path.read_text(encoding="utf-8") for path in SAMPLES}
    # Without their heavy packages, the examples for GPUs have unresolved imports.
    programs = {name: text for name, text in programs.items() if "import torch" not in text}
    for number, block in enumerate(read_programs("README.md")):
        programs[f"readme_{number}.py"] = block
    # The guide's blocks continue each other.
    programs["tables_guide.py"] = GUIDE_SETTINGS + "\n".join(read_programs("docs/guides/tables.md"))
    for name, text in programs.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    wrong = {
        f"{name}:{number}": line
        for name, text in programs.items()
        for number, line in enumerate(text.splitlines(), 1)
        if line.endswith("# wrong")
    }

    reported = {f"{Path(file).name}:{number}": text for file, number, text in check(tmp_path)}

    problems = [f"{at}: missed: {line}" for at, line in wrong.items() if at not in reported]
    problems += [f"{at}: false alarm: {text}" for at, text in reported.items() if at not in wrong]
    assert wrong
    assert not problems, "\n".join(problems)
