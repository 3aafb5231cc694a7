"""Reads the rows of a query (``Sql``), and loads rows into a table (``to_sql``).

Both are built on the public contracts ``Source`` and ``Pipeline.write``, and on SQLAlchemy Core.
The script plans a read and commits a load. The workers read ranges and stage batches.

Start with ``reading.py`` or ``load.py``. The differences between databases are in ``backends/``,
and those between drivers in ``driver_facts.py``. Only ``source.py`` and ``extra.py`` can be
imported without SQLAlchemy.
"""
