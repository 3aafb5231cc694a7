"""Compute sessions, percentiles and distinct visitors from a web server's log.

Run this from the root of the repository:
python examples/log_sessions.py
"""

from datetime import datetime, timedelta
from itertools import pairwise

from map_reduce import ServerInterface, reducers


def count_sessions(visitor: str, stamps: list[str]) -> int:
    """Count a visitor's sessions. A session ends after 30 minutes without a request."""
    times = sorted(datetime.strptime(stamp, "[%d/%b/%Y:%H:%M:%S") for stamp in stamps)
    return 1 + sum(later - earlier > timedelta(minutes=30) for earlier, later in pairwise(times))


# The fields of a line: 0 is the visitor, 3 the time, 6 the page and 9 the size.
hits = ServerInterface().read("examples/sample.log").map(str.split).filter(lambda f: len(f) == 10)

sessions = hits.map(lambda f: (f[0], f[3])).reduce_by_key(count_sessions)
print("sessions of each visitor:", sessions.sort().take(3))

sizes = hits.filter(lambda f: f[9].isdigit()).map(lambda f: (f[0], int(f[9])))
summary = {"count": reducers.count, "median": reducers.median, "p95": reducers.quantile(0.95)}
print("sizes for each visitor:", *sizes.reduce_by_key(summary).sort(0).take(3), sep="\n  ")

visitors = hits.map(lambda f: (f[6], f[0])).reduce_by_key(reducers.count_distinct)
print("visitors of each page:", visitors.sort().take(3))
