"""The search of a failed batch does not call an earlier step for the items after the bad one.

Works since 0.9.0.
"""

from map_reduce import Options, ServerInterface


def parse(size):
    for number in range(size):
        yield {"number": number}


def enrich(row):
    with open("calls", "a") as file:
        print(row["number"], file=file)
    return row


def invert(batch):
    return [1 / (row["number"] - 2) for row in batch]


with ServerInterface("embedded", slots=1, quiet=True) as server:
    rows = server.read([12], options=Options(on_bad_record="skip")).flat_map(parse).map(enrich)
    print(rows.map_batches(invert, size=12).collect())

with open("calls") as file:
    print(file.read().split())
