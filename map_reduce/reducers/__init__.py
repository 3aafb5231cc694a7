"""Built-in reducers, which come with their own combiners.

>>> from map_reduce import ServerInterface, reducers
>>> with ServerInterface() as server:                             # doctest: +SKIP
...     job = server.startup("logs/*.gz", sizes_by_path, reducers.sum)

Each is a function ``reduce(key, values)``. A direct call gives the same result as a job:

    sum, count, mean         numbers; how many values there are
    median, quantile(0.95)   exact, also of more values than fit in memory
    stdev                    the sample standard deviation
    min, max                 the smallest and the largest value
    top(3), bottom(3)        the three largest or smallest, in order; also by a key function
    first, last              in the order of the sequential run
    distinct                 the different values; count_distinct how many there are
    collect                  all values, in the order of the sequential run

A dict of reducers, such as ``{"orders": count, "total": sum}``, gives a dict of results for each
key. :func:`as_reducer` turns it into one function.

A reducer whose result is smaller than its values has a *combiner*: ``combine(key, values)`` returns
one value that replaces them. If a result could be mistaken for a value (a list of the top three,
when the values are lists), it is a :class:`Part` of its own class, and the reducer's last call
unpacks it. So parts and values can be mixed freely and repeatedly, and **the result does not depend
on how a job was split**:

- sums of ints are exact. Sums of floats are also exact, and rounded only once at the end
  (``math.fsum``). Partial sums are kept as several floats that are exact together.
- the smallest and largest values are chosen by a total order (``util/ordering.py``). Among equal
  values, the first in the sequential run is chosen.
- values that cannot be combined exactly (decimals and arrays, which are rounded at each addition)
  are not combined, but added up in order.

A combiner never fails because of its values: it leaves bad ones as they are, and the reducer raises
the error for the key, however the job was split. ``count`` ignores the values, so they are replaced
before grouping (``execution/functions.py``).

The script builds these reducers, and workers call them. To read the source, start with
``ready_made.py``.
"""

from __future__ import annotations

from map_reduce.reducers.deviation import STDEV as stdev
from map_reduce.reducers.dicts import as_reducer
from map_reduce.reducers.quantiles import MEDIAN as median
from map_reduce.reducers.quantiles import quantile
from map_reduce.reducers.ready_made import COLLECT as collect
from map_reduce.reducers.ready_made import COUNT as count
from map_reduce.reducers.ready_made import COUNT_DISTINCT as count_distinct
from map_reduce.reducers.ready_made import DISTINCT as distinct
from map_reduce.reducers.ready_made import FIRST as first
from map_reduce.reducers.ready_made import LAST as last
from map_reduce.reducers.ready_made import MAX as max
from map_reduce.reducers.ready_made import MEAN as mean
from map_reduce.reducers.ready_made import MIN as min
from map_reduce.reducers.ready_made import SUM as sum
from map_reduce.reducers.ready_made import Reducer, bottom, top

__all__ = [
    "Reducer",
    "as_reducer",
    "bottom",
    "collect",
    "count",
    "count_distinct",
    "distinct",
    "first",
    "last",
    "max",
    "mean",
    "median",
    "min",
    "quantile",
    "stdev",
    "sum",
    "top",
]
