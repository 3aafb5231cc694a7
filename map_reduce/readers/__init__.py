"""Reads the records of files.

Workers use this package to read splits, and the script uses it to sample and split files. Start
with ``split_reader.py``. A reader gets the path or URL of one file, which the client has found
(``client/inputs/discovery/``).

One value describes how a file is read: :class:`~map_reduce.messages.TextFormat`. The user's
``Files(…)`` provides part of it. The rest is detected once from the file's first bytes::

    path ──open──▶ bytes ──decompress──▶ streams ──detect_format──▶ complete format ──▶ records
         local or          gzip,         one, or an   byte-order mark,         split, count,
         remote            zip…          archive's    line endings,            decode, parse
                                         members      column names

- ``storage/`` opens and decompresses local and remote files.
- ``split_reader.py`` reads a split of a file. ``archive_members.py`` selects files in archives.
- ``detection/`` has the rules that detect a file's format.
- ``kinds.py`` chooses the :class:`~map_reduce.readers.record_kind.RecordKind` that parses records:
  one from ``text/``, ``csv/``, ``json/``, ``excel/`` or, for Parquet and Arrow, ``tables/``.
- ``columns/`` reads only the cells that ``maps.fields`` needs.
- ``frames.py`` and ``placeholders.py`` read data frames, and represent their unusual cells.

All other code uses these modules, and knows nothing about encodings.
"""
