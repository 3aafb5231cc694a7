"""Run one contender of the inference benchmark: NAME WORK DEVICE SOURCE TARGET."""

from __future__ import annotations

import sys
from pathlib import Path

from inference.workload import Workload


def main(name: str, work: str, device: str, source: str, target: str) -> None:
    load = Workload(work, device, Path(source), Path(target), name.endswith("by_length"))
    if name.startswith("dataloader"):
        from inference import with_dataloader

        with_dataloader.run(load)
    else:
        from inference import with_map_reduce

        with_map_reduce.run(load, is_marked=name.startswith("on_gpu"))


if __name__ == "__main__":
    main(*sys.argv[1:])
