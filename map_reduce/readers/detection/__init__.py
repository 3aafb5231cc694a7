"""Detects the format of a file, such as CSV, JSON lines or a README, without doing any I/O.

The script applies these rules before a job (``client/inputs/inference/``). The readers also apply
them, because an archive's members and a pipe's first bytes appear only during reading. The formats
have the names in ``map_reduce.files.INPUT_FORMATS``. Read in this order:

- ``names.py`` detects the format from a file's name.
- ``contents.py`` detects it from the first bytes, and chooses which of several files decides.
- ``file_choice.py`` skips the files of a pattern or an archive that have a different format.

**These rules are frozen** (decision 0021). A new case gets a clear error or an argument.
"""
