"""``import *`` does not replace the ``Pool`` of ``multiprocessing``. Works since 0.4.0."""

from multiprocessing import Pool

from map_reduce import *  # noqa: F403

print(Pool.__module__)
