"""Time three jobs that prepare data for models, against programs by hand with ``Pool``.

    python benchmarks/run.py speed/corpus [--scale 1] [--rounds 3] [--jobs deduplicate score embed]

    deduplicate  30 MB of .jsonl.gz: filters with counts, exact and MinHash deduplication, a
                 shuffle, a split, and .jsonl.gz
    score        the same shards: score each document, and save the kept and the rejected
    embed        4,000 PNG files, 1 % of them damaged: decode, embed in batches of 64, and save as
                 Parquet

``--scale`` multiplies these sizes. The programs are in ``contenders/corpus/``. They need NumPy, and
"embed" also needs Pillow and pyarrow.

"By hand" is tuned: it reads and writes with msgspec and isal, as map-reduce does. "Standard
library" is the same program with json and gzip. In "embed", "pipeline" lets map-reduce skip the bad
records, and in "pipeline that catches" the function catches the errors itself.

Each contender is a whole process; medians are compared with those of the first row. If other
programs use the machine, compare the processor time of all its processes. "worker" and "script" are
peaks of memory. The exit status is 1 if a contender fails, or the answers differ.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from lib import inputs, measure
from speed.pipelines import print_results, removing_output

SIZES = {"documents": 30, "images": 4000}
JOBS = {
    "deduplicate": ("documents", ("by hand", "standard library", "pipeline")),
    "score": ("documents", ("by hand", "standard library", "pipeline")),
    "embed": ("images", ("by hand", "pipeline that catches", "pipeline")),
}
"""The input and the contenders of each job."""

# Each processor already has a process.
ENVIRONMENT = {"OPENBLAS_NUM_THREADS": "1"}


def ensure_input(job: str, folder: Path, scale: float, env: Mapping[str, str]) -> Path:
    """Return the subfolder with a job's input, and generate the input if necessary."""
    kind, _ = JOBS[job]

    def write(path: Path) -> None:
        size = str(SIZES[kind] * scale)
        measure.run([sys.executable, "-m", "lib.make_corpus", kind, str(path), size], env)

    return inputs.ensure(folder / f"corpus-{kind}-{scale:g}", write)


def contender(job: str, name: str, folder: Path, python: str = sys.executable) -> measure.Contender:
    program = str(measure.CONTENDERS / "corpus" / f"{job}.py")
    command = python, program, name, str(folder)
    return measure.Contender(name, command, partial(removing_output, folder))


def compare(job: str, flags: argparse.Namespace, env: Mapping[str, str]) -> bool:
    """Time the contenders of a job; return whether their answers are equal."""
    _, names = JOBS[job]
    folder = ensure_input(job, Path(env["TMPDIR"]), flags.scale, env)
    contenders = [contender(job, name, folder) for name in names]
    records = measure.compete(contenders, flags.rounds, env)
    if not print_results(job, records):
        return False
    if catching := records.get("pipeline that catches"):
        skipping = records["pipeline"]
        wall = skipping.median_s / catching.median_s
        processor = skipping.cost.processor_s / catching.cost.processor_s
        print(
            f"Skipping against catching: {wall:.2f} in seconds, {processor:.2f} in processor time"
        )
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", nargs="+", choices=list(JOBS), default=list(JOBS))
    flags = parser.parse_args()
    print(f"Corpora at {flags.scale:g} times the usual sizes, {flags.rounds} rounds")
    print(measure.describe_machine())
    with measure.isolated_environment() as env:
        env.update(ENVIRONMENT)
        agreements = [compare(job, flags, env) for job in flags.jobs]
    sys.exit(not all(agreements))


if __name__ == "__main__":
    main()
