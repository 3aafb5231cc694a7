"""Time ``map_reduce.Pool`` against ``multiprocessing.Pool`` with fork, in the same programs.

    python benchmarks/run.py speed/pool [--scale 1] [--rounds 1] [--parts tiny repeated everyday]

    tiny       each further map of 16 tiny items
    repeated   programs that map again and again: hundreds of short rounds, generations of 1,000
               small objects, and many maps with one large global
    everyday   the eight everyday loops of ``speed/loops``

A round takes about three minutes on two processors. The exit status is 1 if a contender fails, or
the answers differ.
"""

from __future__ import annotations

import argparse
import statistics

from lib import measure
from speed.loops import EVERYDAY, ONE_BLAS_THREAD, compare_maps, compare_tiny_maps

OURS = "map_reduce.Pool"
PROGRAMS = {"repeated": ("rounds", "generations", "large_global"), "everyday": EVERYDAY}
# Otherwise the threads of forked workers compete, which would flatter our mean.
ENVIRONMENT = dict(variable.split("=") for variable in ONE_BLAS_THREAD)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parts = ("tiny", *PROGRAMS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.set_defaults(contenders=[OURS, "fork"])
    flags = parser.parse_args()
    print(f"Pools at {flags.scale:g} times the usual sizes, {flags.rounds} rounds")
    print(measure.describe_machine())
    rows = []
    with measure.isolated_environment() as env:
        env.update(ENVIRONMENT)
        for part in flags.parts:
            if part == "tiny":
                times_s = compare_tiny_maps(flags, env)
                ratios = [times_s[OURS] / times_s["fork"]]
            else:
                ratios = [compare_maps(loop, flags, env)[OURS] for loop in PROGRAMS[part]]
            rows.append((part, f"{statistics.geometric_mean(ratios):.2f}", f"{max(ratios):.2f}"))
    print()
    measure.print_table((f"{OURS} / fork", "geometric mean", "highest"), rows)


if __name__ == "__main__":
    main()
