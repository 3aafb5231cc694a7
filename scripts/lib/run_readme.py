"""Run the README's programs with the installed package, outside the clone.

python scripts/lib/run_readme.py
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def main() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(ROOT / "examples", Path(folder, "examples"))
        for program in re.findall(r"```python\n(.*?)```", readme, re.DOTALL):
            command = [sys.executable, "-c", program]
            output = subprocess.check_output(command, cwd=folder, text=True, timeout=300)
            expected = re.findall(r"^#> (.*)", program, re.MULTILINE)
            if expected and output.splitlines() != expected:
                sys.exit(f"This program of the README printed {output!r}:\n{program}")


if __name__ == "__main__":
    main()
