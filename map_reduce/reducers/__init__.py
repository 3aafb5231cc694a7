"""Built-in reducers, which come with their own combiners.

>>> from map_reduce import ServerInterface, reducers
>>> with ServerInterface() as server:                             # doctest: +SKIP
...     job = server.startup("logs/*.gz", sizes_by_path, reducers.sum)

Each reducer is a function ``reduce(key, values)``. Calling it directly gives the same result as
using it in a job:

    sum, count, mean         the sum, the number of values, and the arithmetic mean
    median, quantile(0.95)   exact, even if the values do not fit in memory
    stdev                    the sample standard deviation
    min, max                 the smallest and the largest value
    top(3), bottom(3)        the three largest or smallest, in order, optionally by a key function
    first, last              the first and last value, in the order of a sequential run
    distinct                 the distinct values; count_distinct returns their number
    collect                  all values, in the order of a sequential run

A dict of reducers, such as ``{"orders": count, "total": sum}``, produces a dict of results for each
key. :func:`as_reducer` turns such a dict into a single function.

A reducer whose result is smaller than its values has a *combiner*: ``combine(key, values)`` returns
one value that replaces them. If a partial result could be mistaken for a value (such as a list of
the top three, when the values are lists), it is wrapped in a subclass of :class:`Part`, which the
reducer's final call unwraps. Partial results and values can therefore be combined in any mix, any
number of times, and **the result does not depend on how a job was split**:

- Sums of ints are exact. Sums of floats are also exact, and are rounded only once at the end
  (``math.fsum``). A partial sum is stored as several floats whose total is exact.
- The smallest and largest values are selected by a total order (``util/ordering.py``). Among equal
  values, the one that comes first in a sequential run wins.
- Values that cannot be combined exactly (decimals and arrays, which are rounded at each addition)
  are not combined, but are added in order.

A combiner never fails because of its values. It passes bad values through unchanged, and the
reducer raises the error for the key, however the job was split. ``count`` ignores the values, so
they are replaced before grouping (``execution/user_code/functions.py``).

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
