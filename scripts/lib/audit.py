"""Scan the dependencies for known vulnerabilities, and the repository for secrets.

    python scripts/lib/audit.py

scripts/check runs this script. It exits with status 1 if it finds a problem or if a tool fails.
Vulnerability data comes from an online service. If that service is unreachable, the script reports
the check as skipped.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
TOOL_S_MAX = 1800
GUESSES = ("Base64HighEntropyString", "HexHighEntropyString", "KeywordDetector")
"""Heuristic detectors that are disabled, because they flag digests and words such as "token"."""

SCANNED_COMMIT = "26dcfdd8d"
"""A commit that is known to contain no secrets.

Scanning all files takes minutes, so only files that differ from this commit are scanned.
"""


def main() -> int:
    found = find_vulnerabilities() + find_secrets()
    for line in found:
        print(line)
    return 1 if found else 0


def find_vulnerabilities() -> list[str]:
    """Return the known vulnerabilities of the versions pinned in constraints.txt."""
    flags = ["--no-deps", "--disable-pip", "--format", "json", "--progress-spinner", "off"]
    done = run(sys.executable, "-m", "pip_audit", "--requirement", "constraints.txt", *flags)
    if not done.stdout:
        # pip-audit uses one exit status for all failures, so detect network errors from its
        # message.
        if not any(word in done.stderr for word in ("requests.exceptions", "Could not connect")):
            return [f"pip-audit has failed: {done.stderr}"]
        print("==> PARTLY SKIPPED: vulnerabilities in all packages: no service answers")
        return []
    dependencies = json.loads(done.stdout)["dependencies"]
    if unknown := ", ".join(one["name"] for one in dependencies if "skip_reason" in one):
        print(f"==> PARTLY SKIPPED: vulnerabilities in {unknown}: no service knows these packages")
    return [
        f"{one['name']} {one['version']}: {hole['id']}; fixed in {hole['fix_versions']}"
        for one in dependencies
        for hole in one.get("vulns", ())
    ]


def find_secrets() -> list[str]:
    """Scan the files tracked by git for secrets. False positives are marked with a pragma."""
    changed = run("git", "diff", "--name-only", "--diff-filter=d", "-z", SCANNED_COMMIT)
    # In a shallow clone, the commit is missing and the list is empty, so detect-secrets scans all
    # files.
    paths = changed.stdout.split("\0")[:-1]
    flags = [part for name in GUESSES for part in ("--disable-plugin", name)]
    done = run(sys.executable, "-m", "detect_secrets", "scan", "--no-verify", *flags, *paths)
    if done.returncode:
        return [f"detect-secrets has failed: {done.stderr}"]
    return [
        f"{path}:{one['line_number']}: {one['type']}"
        for path, secrets in json.loads(done.stdout)["results"].items()
        for one in secrets
    ]


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TOOL_S_MAX)


if __name__ == "__main__":
    raise SystemExit(main())
