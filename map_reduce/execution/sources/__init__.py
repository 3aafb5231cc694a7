"""Reads the parts of a ``Source``, whose records come from the user's function.

This package runs in a worker. Start with ``part_reader.py``.

A part differs from a file in two ways. Its reader can change a record after yielding it, so records
are not read ahead. And a second read can be expensive, or give the records in another order, as a
database does. So a part is read by one attempt, and other tasks get copies of its records::

    read(part) ─▶ reading.py ─▶ copies.py ─▶ spool.py ─▶ history.py ─▶ live_records.py ─▶ steps
                  errors        copies of    the rest, if  copies for    the map loop's
                                reused       the steps     the search    batches
                                records      are slow      for bad ones

``part_run.py`` reads many small parts in one attempt, and ``run_watch.py`` watches their pairs.
``run_journal.py`` and ``run_replay.py`` keep the finished parts if that attempt fails.
``outputs/part_size.py`` determines whether they are small enough to share a saved file.
``operations/held_records.py`` watches the reader, and decides which records are copied.
"""
