"""Enables the guard of loopback_only.py at Python's startup, if this folder is on PYTHONPATH."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

import loopback_only

loopback_only.enable_guard()
