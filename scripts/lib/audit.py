"""Look for known vulnerabilities in our dependencies, and for secrets in the repository.

    python scripts/lib/audit.py

scripts/check runs this. It exits with 1 if it has found something, or if a tool has failed. The
vulnerabilities come from a service on the internet; if that is out of reach, one line says so.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
TOOL_S_MAX = 1800
GUESSES = ("Base64HighEntropyString", "HexHighEntropyString", "KeywordDetector")
"""Detectors that take digests, and words such as token, for secrets."""

SCANNED_COMMIT = "efea5b5c"
"""A commit whose files hold no secret. Scanning all files takes minutes, so only those that differ
from it are scanned."""


def main() -> int:
    found = find_vulnerabilities() + find_secrets()
    for line in found:
        print(line)
    return 1 if found else 0


def find_vulnerabilities() -> list[str]:
    """Audit the versions in constraints.txt."""
    flags = ["--no-deps", "--disable-pip", "--format", "json", "--progress-spinner", "off"]
    done = run(sys.executable, "-m", "pip_audit", "--requirement", "constraints.txt", *flags)
    if not done.stdout:
        # pip-audit has the same status for all failures, so only its text shows a missing network.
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
    """Scan the files in git. A line that only looks like a secret has a pragma that says so."""
    changed = run("git", "diff", "--name-only", "--diff-filter=d", "-z", SCANNED_COMMIT)
    # A shallow clone lacks that commit. Without paths, detect-secrets scans all files.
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
