"""Entry point for ``python -m map_reduce``, which is equivalent to the ``map-reduce`` command."""

import sys

from map_reduce.cli.entry_point import main

sys.exit(main())
