"""Each action sees a large input and a large captured value as they are then."""

from map_reduce import ServerInterface

server = ServerInterface(quiet=True)
rows = [bytearray(600_000) for _ in range(3)]
weights = bytearray(1_200_000)
for step in (0, 0, 1):
    rows[1][7] += step
    weights[9] += 10 * step
    print(server.read(rows).map(lambda row: row[7] + weights[9]).collect())
