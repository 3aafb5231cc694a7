"""Reads the records of files, both for clients that cut files and for workers that read them.

One value describes how a file is read: :class:`~map_reduce.messages.TextFormat`. The user's
``Files(…)`` provides a part of it. The rest is detected once from the file's first bytes::

    bytes ───files───▶ texts ──rows.begin──▶ format as it is ──────rows─────▶ records
            gzip, zip…  one, or an   byte-order mark,            cut, count,
                        archive's    line ends, names            decode, parse
                        members      of columns

- ``files``: detects how a file is packed, unpacks it, and reads a split of it as texts.
- ``rows``: finds, counts and decodes lines, and has the kinds of records: a line, a JSON value, a
  whole file, a CSV row (``csv_rows``), several lines (``entries``), or a row of Parquet or Arrow
  (``tables``).

All other code uses these modules, and knows nothing about encodings itself.
"""
