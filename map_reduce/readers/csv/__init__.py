"""Reads CSV files.

Workers use this package to read splits, and the script uses it to sample files. Start with
``rows.py``.

``separator.py``, ``title.py`` and ``header.py`` detect a table's layout. **Their rules are frozen**
(decision 0021), because each heuristic that reads one more file correctly misreads another. A new
case gets a clear error or an argument, not another rule.
"""
