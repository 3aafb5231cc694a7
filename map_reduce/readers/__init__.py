"""Reads the records of files, both for clients that cut files and for workers that read them.

A reader gets the path or address of one file. It searches for none: the client has done that
(``client/inputs/discovery/``).

One value describes how a file is read: :class:`~map_reduce.messages.TextFormat`. The user's
``Files(…)`` provides a part of it. The rest is detected once from the file's first bytes::

    path ──open──▶ bytes ──unpack──▶ texts ──detect_format──▶ complete format ──▶ records
         local or          gzip,     one, or an   byte-order mark,         cut, count,
         remote            zip…      archive's    line ends, names         decode, parse
                                     members      of columns

- ``storage/`` opens local and remote files, and unpacks them.
- ``split_reader`` reads a split of a file as texts. Of an archive, it reads the ``members``.
- ``detection/`` has the rules that tell the kind of a file.
- ``kinds`` chooses the :class:`~map_reduce.readers.record_kind.RecordKind` that makes records:
  one of ``text/``, ``csv/``, ``json/``, ``excel/`` or, for Parquet and Arrow, ``tables/``.
- ``columns/`` reads only the cells that ``maps.fields`` needs.
- ``frames`` and ``placeholders`` have values that stored pickles name, so they do not move.

All other code uses these modules, and knows nothing about encodings itself.
"""
