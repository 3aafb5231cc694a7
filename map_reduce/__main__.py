"""``python -m map_reduce``: the same as the command ``map-reduce``."""

import sys

from map_reduce.cli.entry_point import main

sys.exit(main())
