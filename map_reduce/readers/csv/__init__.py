"""Reads CSV.

``separator``, ``title`` and ``header`` recognise the layout of a table. **Their rules are frozen**
(decision 0021), because each guess that reads one more file misreads another. A new case gets a
clear error or an argument, not another rule.
"""
