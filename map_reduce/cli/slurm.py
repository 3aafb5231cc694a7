"""The command ``map-reduce slurm-script``."""

from __future__ import annotations

import argparse
from importlib import resources


def print_script(_: argparse.Namespace) -> int:
    """Print the batch script that runs a program on a cluster inside a Slurm job."""
    print(resources.files("map_reduce.cli").joinpath("slurm.sh").read_text("utf-8"), end="")
    return 0
