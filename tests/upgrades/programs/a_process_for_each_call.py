"""With a slot for each concurrent call, calls share no globals."""

import os

from map_reduce import ServerInterface


def remember(number):
    os.environ["CURRENT_ITEM"] = str(number)
    os.listdir()  # lets other threads run
    return int(os.environ["CURRENT_ITEM"])


with ServerInterface("embedded", slots=4, quiet=True) as server:
    print(list(server.map(remember, range(300), concurrency=4))[:100])
