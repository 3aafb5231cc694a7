"""Measures the memory use and throughput of the simulator itself."""

from __future__ import annotations

import resource
import sys
import time
from collections.abc import Iterable

from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.figures.static_ring import address_of
from simulation.figures.table import Table
from simulation.ring.plan import RingRunSettings
from simulation.ring.world import RingWorld

RSS_UNIT = 1 if sys.platform == "darwin" else 1024
"""Bytes per unit of ``ru_maxrss``."""


def size(
    sizes: Iterable[int], successors_max: int, seconds: int, seed: int, view_max: int | None = None
) -> Table:
    """Run a stable ring of each size for ``seconds`` of virtual time, and tabulate the cost.

    An event is a delivered message or a timeout. Rates are per second of CPU time. The memory is
    the process's peak so far, so the sizes must be in ascending order.
    """
    table = Table(("members", "view", "seconds", "events", "events each s", "GB", "KB each"))
    for members in sizes:
        settings = RingRunSettings(
            seed,
            members=members,
            successors_max=successors_max,
            view_max=view_max or successors_max,
        )
        world = RingWorld(settings, [address_of(number) for number in range(members)])
        world.settle(members)
        start_s = time.process_time()
        world.run_until(seconds * SECOND_US)
        cpu_s = time.process_time() - start_s
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * RSS_UNIT
        events = world.trace.events
        table.add(
            *(members, settings.view_max, seconds, events, events / cpu_s),
            *(peak / 1e9, peak / 1e3 / members),
        )
    return table
