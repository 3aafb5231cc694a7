"""Joins with unmatched rows, and the reducers that random programs do not use."""

from map_reduce import ServerInterface, reducers

SALES = [("Rome", 10), ("Rome", 5), ("Rome", 5), ("Oslo", 7), ("Oslo", 2)]
CITIES = [{"city": "Rome", "country": "Italy"}, {"city": "Lima", "country": "Peru"}]

with ServerInterface("embedded", slots=1, quiet=True) as server:
    sales = server.read([{"city": city, "amount": amount} for city, amount in SALES])
    for how in "inner", "left", "right", "outer":
        joined = sales.join(server.read(CITIES), on="city", how=how, merge=True)
        print(how, *sorted(map(repr, joined)))

    names = "first", "last", "collect", "count_distinct", "median", "stdev"
    figures = {name: getattr(reducers, name) for name in names} | {"top": reducers.top(2)}
    print(*server.read(SALES).reduce_by_key(figures).sort(0))
