"""Found by Python at its start where this folder is on PYTHONPATH. See loopback_only.py."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

import loopback_only

loopback_only.turn_on()
