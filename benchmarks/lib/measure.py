"""Time whole processes in interleaved rounds, and compare their medians.

A contender is a program that prints the output of :func:`report` as its last line. Its time runs
from before the process starts until after it has ended, without the time to hash its result for
comparison. So it includes imports, and the start and end of pools and clusters.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

BENCHMARKS = Path(__file__).resolve().parents[1]
CONTENDERS = BENCHMARKS / "speed" / "contenders"
TIMEOUT_S = 900.0


Around = Callable[[Mapping[str, str]], contextlib.AbstractContextManager[object]]


@dataclass(frozen=True)
class Contender:
    """A program to time. ``around`` is entered before each run and left after it, untimed; it gets
    the run's environment."""

    name: str
    command: tuple[str, ...]
    around: Around = contextlib.nullcontext


class Cost(NamedTuple):
    """The processor time of all processes of a run, and the peak memory of the first process and of
    the largest other one. A process starts with the peak of its parent."""

    processor_s: float
    script_bytes: int
    worker_bytes: int


@dataclass
class Timings:
    """The results of a contender's runs."""

    times_s: list[float] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    digest: str = ""
    failure: str = ""

    @property
    def median_s(self) -> float:
        return statistics.median(self.times_s)

    @property
    def cost(self) -> Cost:
        """The median of the processor times, and the highest peaks."""
        seconds, scripts, workers = zip(*self.costs, strict=True)
        return Cost(statistics.median(seconds), max(scripts), max(workers))


def processors() -> int:
    """Return the number of workers for a pool: as many as a node would have."""
    if slots := os.environ.get("MR_SLOTS"):
        return int(slots)
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def digest_of(counts: Mapping[str, int]) -> str:
    """Return a digest that is the same for equal results in any order."""
    digest = hashlib.sha256()
    for word in sorted(counts):
        digest.update(f"{word}\t{counts[word]}\n".encode())
    return digest.hexdigest()[:16]


def cost_so_far() -> Cost:
    """Return the cost of this process and its ended children."""
    unit = 1 if sys.platform == "darwin" else 1024
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    seconds = sum(each.ru_utime + each.ru_stime for each in used)
    return Cost(seconds, *(each.ru_maxrss * unit for each in used))


def report(counts: Mapping[str, int]) -> None:
    """Print the digest and the cost; a contender calls this at its end."""
    report_digest(lambda: digest_of(counts))


def report_digest(compute: Callable[[], str], ended_s: float | None = None) -> None:
    """Like :func:`report`, for a result with a digest of its own. The time since ``ended_s``, a
    value of ``time.perf_counter``, does not count either."""
    cost, before = cost_so_far(), ended_s or time.perf_counter()
    digest = compute()
    hashing_s = time.perf_counter() - before
    print(json.dumps({"digest": digest, "hashing_s": hashing_s, "cost": cost}), flush=True)


@contextlib.contextmanager
def isolated_environment() -> Iterator[dict[str, str]]:
    """Yield the environment for a benchmark's programs: their own temporary folder and cluster
    file, so that they do not use a running cluster, and only loopback. From then on SIGTERM
    ends the benchmark as Ctrl-C does, so that it stops its programs and deletes its files."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="benchmark-", ignore_cleanup_errors=True) as folder:
        yield {
            **os.environ,
            "TMPDIR": folder,
            "MAP_REDUCE_CLUSTER_FILE": str(Path(folder, "cluster.json")),
            "PYTHONWARNINGS": "ignore",
            "PYTHONDONTWRITEBYTECODE": "",  # or every process would compile the package again
            "RAY_USAGE_STATS_ENABLED": "0",
            "SPARK_LOCAL_IP": "127.0.0.1",
        }


def wait(child: subprocess.Popen[bytes], timeout_s: float) -> int:
    """Like ``child.wait(timeout_s)``, which polls and so notices the end up to 50 ms late."""
    waiter = threading.Thread(target=child.wait, daemon=True)
    waiter.start()
    waiter.join(timeout_s)
    if child.returncode is None:
        raise subprocess.TimeoutExpired(child.args, timeout_s)
    return child.returncode


def run(command: Sequence[str], env: Mapping[str, str], timeout_s: float = TIMEOUT_S) -> str:
    """Return the standard output of a successful program.

    Raises:
        RuntimeError: the program failed, or took too long; with the last line of its output.
    """
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        # Files, not pipes: a process that stays in the background would keep a pipe open.
        child = subprocess.Popen(
            command,
            env=dict(env),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
            start_new_session=True,
        )
        try:
            status = wait(child, timeout_s)
        except BaseException as reason:
            # After a timeout or Ctrl-C, kill the whole session that was started above.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            if isinstance(reason, subprocess.TimeoutExpired):
                raise RuntimeError(f"not done after {timeout_s:.0f} s") from None
            raise
        out.seek(0)
        err.seek(0)
        output = out.read()
        if status:
            last = (err.read().strip() or output.strip() or "no message").splitlines()[-1]
            raise RuntimeError(f"ended with status {status}: {last[:200]}")
        return output


def has(python: str, package: str, env: Mapping[str, str]) -> bool:
    """Return whether an interpreter has a package."""
    code = f"import importlib.util; print(importlib.util.find_spec({package!r}) is not None)"
    return run([python, "-c", code], env).strip() == "True"


def compete(
    contenders: Sequence[Contender], rounds: int, env: Mapping[str, str]
) -> dict[str, Timings]:
    """Run each contender once in each round; leave out a contender after it has failed."""
    records = {contender.name: Timings() for contender in contenders}
    for number in range(rounds):
        for contender in contenders:
            record = records[contender.name]
            if record.failure:
                continue
            print(f"round {number + 1}/{rounds}: {contender.name}", file=sys.stderr, flush=True)
            try:
                with contender.around(env):
                    before = time.perf_counter()
                    output = run(contender.command, env)
                    took_s = time.perf_counter() - before
                reported = json.loads(output.splitlines()[-1])
                if record.digest not in ("", reported["digest"]):
                    record.failure = "its answer changed from one run to the next"
                record.digest = reported["digest"]
                record.times_s.append(took_s - reported["hashing_s"])
                record.costs.append(Cost(*reported["cost"]))
            except (RuntimeError, ValueError, IndexError, KeyError) as error:
                record.failure = str(error)
    return records


def print_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print the first column aligned to the left, and the others to the right."""
    widths = [max(len(row[column]) for row in (head, *rows)) for column in range(len(head))]
    for row in (head, *rows):
        cells = [cell.rjust(width) for cell, width in zip(row, widths, strict=True)]
        cells[0] = row[0].ljust(widths[0])
        print("  ".join(cells).rstrip())


def describe_machine() -> str:
    load = f", load average {os.getloadavg()[0]:.1f}" if hasattr(os, "getloadavg") else ""
    version = ".".join(map(str, sys.version_info[:3]))
    return f"Python {version}, {processors()} processors{load}"
