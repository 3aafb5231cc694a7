"""Reads the records of files, both for clients that cut files and for workers that read them.

One value describes how a file is read: :class:`~map_reduce.messages.TextFormat`. The user's
``Files(…)`` provides a part of it. The rest is detected once from the file's first bytes::

    bytes ──unpack──▶ texts ──detect_format──▶ complete format ──RecordKind──▶ records
            gzip, zip…  one, or an   byte-order mark,            cut, count,
                        archive's    line ends, names            decode, parse
                        members      of columns

- ``storage`` opens local and remote files, and unpacks them.
- ``split_reader`` reads a split of a file as texts.
- ``lines`` decodes a text into lines.
- ``kinds`` chooses the :class:`~map_reduce.readers.record_kind.RecordKind` that makes records: a
  line, a whole file, a JSON value (``json_rows``), a CSV row (``csv_rows``, ``csv_batches``),
  several lines (``multiline``), or a row of Parquet or Arrow (``tables``).

All other code uses these modules, and knows nothing about encodings itself.
"""
