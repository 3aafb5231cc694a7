"""Results that could show where tasks end: orders and rounded sums."""

from map_reduce import ServerInterface, reducers

with ServerInterface("embedded", slots=4, quiet=True) as server:
    numbers = server.read(range(1, 600)).map(lambda n: 1 / n)
    for source in (numbers, numbers.persist()):
        pairs = source.map(lambda x: (round(1 / x) % 23, x))
        print(pairs.reduce_by_key(reducers.sum).collect())
        print(pairs.reduce_by_key(lambda key, values: sum(values)).collect())
        print(pairs.group_by(0).map(lambda group: group[1][-1]).collect())
