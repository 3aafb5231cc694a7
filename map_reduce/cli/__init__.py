"""Implements the ``map-reduce`` command.

This package runs in the command's process. Start with ``entry_point.py``, which dispatches to the
module of each command. ``parser.py`` defines the commands and their flags.
"""

from map_reduce.cli.entry_point import main

__all__ = ["main"]
