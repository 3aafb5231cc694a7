"""``import *`` does not replace the ``Pool`` of ``multiprocessing``."""

from multiprocessing import Pool

from map_reduce import *  # noqa: F403

print(Pool.__module__)
