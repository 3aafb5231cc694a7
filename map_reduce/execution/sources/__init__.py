"""Reads the parts of a ``Source``, whose records come from the user's function.

This package runs in a worker. Start with ``part_reader.py``.

A part differs from a file in two ways. Its reader can change a record after yielding it, so records
are not read ahead. And a second read can be expensive, or give the records in another order, as a
database does. So a part is read by one attempt, and other tasks get copies of its records::

    read(part) ─▶ reading.py ─▶ spool.py ─▶ history.py ─▶ live_records.py ─▶ steps ─▶ copies.py
                  errors        the rest, if  copies for    the map loop's              for a step
                                the steps     the search    batches                     that holds
                                are slow      for bad ones                              reused ones

``operations/changed_items.py`` watches the reader, and decides which items are copied.
"""
