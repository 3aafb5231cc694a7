"""Simulate a year of a cluster in an hour: certificates, disks and nodes end again and again.

    sudo python benchmarks/run.py faults/soak [--minutes 60] [--event-every-s 20]
        [--upgrade-from 0e30224]

Five nodes run jobs all the time.

- Certificates are valid for two minutes, and are renewed after the first.
- At intervals, a seed decides whether a node is killed, stopped normally or frozen, and returns
  with its data, or whether its disk is full for a while. Then the ring makes all missing copies.
- Each node has its own disk of 64 MiB. That needs root and Linux; otherwise no disk gets full.
- With ``--upgrade-from COMMIT``, the first sixth of the time uses nodes and clients of another
  version, such as 0.1.0 (0e30224). Then all nodes are stopped, and started again with this version,
  as docs/operating/maintenance.md describes for versions that refuse each other. Results that were
  not fetched yet must still be there, and running jobs must end.

All answers must be right, and no job may be lost. The memory of the nodes and their logs must not
grow from the first third of the time to the last.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from lib import measure
from map_reduce.dht.transport.certificates import CertificateAndKey, issue, new_authority, now
from map_reduce.dht.transport.credentials import AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME
from map_reduce.dht.transport.roles import Role

ROOT = Path(__file__).resolve().parents[2]
NODES = 5
LIFE_S = 120.0
RENEW_EVERY_S = 60.0
DISK_MB = 64
SETTINGS = {"MR_DISK_KEEP_MB": "8", "MR_RESULT_TTL": "120", "MR_DELETED_JOBS_MAX": "300",
            "MR_HISTORY_JOBS_MAX": "300"}  # fmt: skip
GROWTH_MAX = 1.25
"""Limit for the growth of memory, from the first third of the time to the last."""

OLD_SHARE = 1 / 6
"""Share of the time before the upgrade."""
OLD_EVENTS = ("killed", "stopped")
"""The faults that version 0.1.0 survives."""
LEFT_ENDED, LEFT_AT_WORK = 20, 3
"""Number of ended and running jobs when all nodes are stopped."""


class Certificates:
    """Certificates for all nodes and for this client, which are renewed until the ``with`` block
    ends."""

    def __init__(self, folder: Path) -> None:
        self.node, self.client = folder / "node", folder / "client"
        self.renewals = 0
        self._authority = new_authority()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="renewing")
        self._renew()

    def __enter__(self) -> Certificates:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(RENEW_EVERY_S):
            self._renew()
            self.renewals += 1

    def _renew(self) -> None:
        start = now() - timedelta(days=1, seconds=-LIFE_S)
        for folder, role, hosts in (
            (self.node, Role.NODE, ["127.0.0.1"]),
            (self.client, Role.CLIENT, []),
        ):
            own = issue(self._authority, role, folder.name, hosts, 1, start)
            _write(folder, self._authority.certificate, own)


def _write(folder: Path, authority: bytes, own: CertificateAndKey) -> None:
    """Write each file in one step, because nodes can read them at any moment."""
    folder.mkdir(exist_ok=True, mode=0o700)
    for name, data in (
        (AUTHORITIES_NAME, authority),
        (KEY_NAME, own.key),
        (CERTIFICATE_NAME, own.certificate),
    ):
        new = folder / f".{name}"
        new.write_bytes(data)
        new.chmod(0o600)
        new.replace(folder / name)


@contextlib.contextmanager
def disks(folder: Path) -> Iterator[tuple[list[Path], bool]]:
    """Yield a folder for each node, and whether each one is a small disk of its own."""
    folders = [folder / f"disk-{number}" for number in range(NODES)]
    mounted: list[Path] = []
    try:
        for path in folders:
            path.mkdir(mode=0o700)
            if os.geteuid() == 0:
                mount_options = [
                    "-t",
                    "tmpfs",
                    "-o",
                    f"size={DISK_MB}m,mode=0700",
                    "tmpfs",
                    str(path),
                ]
                if subprocess.run(["mount", *mount_options], check=False).returncode == 0:
                    mounted.append(path)
        yield folders, len(mounted) == NODES
    finally:
        for path in mounted:
            subprocess.run(["umount", path], check=False)


def export_package(commit: str, folder: Path) -> Path:
    """Write the package of another version to this new folder, and return the folder.

    Raises:
        CalledProcessError: this clone has no such commit.
    """
    folder.mkdir()
    command = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT), "archive", commit]
    archive = subprocess.run([*command, "map_reduce"], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def run_phase(
    code: Path, env: Mapping[str, str], options: Sequence[str], left: Sequence[Any]
) -> dict[str, Any]:
    """Run a part of the year, and return its report; other output goes to standard error.

    Args:
        code: the folder that has the package map_reduce.

    Raises:
        CalledProcessError: the part failed.
    """
    command = [sys.executable, str(ROOT / "benchmarks/faults/soak_phase.py"), *options]
    with tempfile.TemporaryDirectory(prefix="year-part-") as folder:  # no package beside it
        done = subprocess.run(
            command,
            env={**env, "PYTHONPATH": str(code)},
            cwd=folder,
            input=json.dumps(left),
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
    report: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return report


def thirds(looks: Sequence[tuple[float, float, int]]) -> list[tuple[float, int]]:
    """Return the largest memory and the number of new log lines in each third of the time."""
    length_s = looks[-1][0] / 3
    per_third = []
    for third in range(3):
        begin_s, end_s = third * length_s, (third + 1) * length_s
        part = [sample for sample in looks if begin_s <= sample[0] <= end_s]
        per_third.append((max(size for _, size, _ in part), part[-1][2] - part[0][2]))
    return per_third


def print_outcomes(name: str, part: Mapping[str, Any]) -> bool:
    """Print the outcomes of a part's jobs; return whether all was well."""
    wrong = [*part["wrong"], *part["lost"]]
    events = ", ".join(f"{count} {kind}" for kind, count in part["events"].items())
    print(
        f"{name}: {part['jobs']} jobs, {part['jobs'] - len(part['wrong'])} right; nodes: {events}"
    )
    if part["fetched"]:
        intact = part["fetched"] - len(part["lost"])
        print(f"of {part['fetched']} jobs from before the upgrade, {intact} gave the right answer")
    if part["problem"]:
        print(f"the ring did not heal: {part['problem']}")
    if wrong:
        print("\n".join(wrong[:20]))
    return not (wrong or part["problem"])


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--event-every-s", type=float, default=20.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--upgrade-from", metavar="COMMIT", help="of an earlier version")
    parser.add_argument("--keep-log", type=Path, metavar="FILE", help="copy the nodes' log there")
    options = parser.parse_args()
    print(measure.describe_machine(), flush=True)
    seconds = 60 * options.minutes
    is_well = True
    with (
        tempfile.TemporaryDirectory(prefix="year-") as name,
        Certificates(Path(name)) as certificates,
        disks(Path(name)) as (folders, can_be_full),
    ):
        env = {**os.environ, "MR_CERTS_FOLDER": str(certificates.client)}
        settings = {**SETTINGS, "MR_CERTS_FOLDER": str(certificates.node)}
        alike = [*map(str, folders), "--settings", json.dumps(settings)]
        alike += ["--event-every-s", str(options.event_every_s), "--seed", str(options.seed)]
        left, first = [], 0
        if options.upgrade_from:
            phase_options = ["--seconds", str(seconds * OLD_SHARE), "--events", *OLD_EVENTS]
            phase_options += ["--leave", str(LEFT_ENDED), str(LEFT_AT_WORK)]
            code = export_package(options.upgrade_from, Path(name) / "code")
            old = run_phase(code, env, [*alike, *phase_options], [])
            seconds -= seconds * OLD_SHARE
            left, first = old["left"], old["jobs"] + len(old["left"])
            is_well = print_outcomes("before the upgrade", old)
        phase_options = ["--seconds", str(seconds), "--first", str(first)]
        phase_options += [] if can_be_full else ["--events", "killed", "stopped", "frozen"]
        phase_options += (
            ["--keep-log", str(options.keep_log.absolute())] if options.keep_log else []
        )
        part = run_phase(ROOT, env, [*alike, *phase_options], left)
    is_well = print_outcomes("this version", part) and is_well
    print(f"certificates renewed {certificates.renewals} times")
    per_third = thirds(part["looks"])
    summary = "; ".join(f"{size:.1f} MiB, {lines} lines" for size, lines in per_third)
    print(f"largest node and new lines of the log in each third of the time: {summary}")
    (memory, lines), _, (memory_now, lines_now) = per_third
    grows = memory_now > GROWTH_MAX * memory or lines_now > max(100, 2 * lines)
    return 0 if is_well and not grows else 1


if __name__ == "__main__":
    sys.exit(main())
