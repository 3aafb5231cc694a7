"""The command ``map-reduce``."""

from map_reduce.cli.entry_point import main

__all__ = ["main"]
