"""In IPython, futures and their errors have their usual types and attributes."""

import builtins
import pickle

from map_reduce import ServerInterface

builtins.__IPYTHON__ = True
with ServerInterface("embedded", slots=1, quiet=True) as server, server.executor() as executor:
    for text in "1", "x":
        future = executor.submit(int, text)
        try:
            print(type(future), future.result(timeout=None))
        except ValueError as error:
            print(error is future.exception(), vars(error), type(error.__cause__).__name__)
            print(repr(pickle.loads(pickle.dumps(error))))
