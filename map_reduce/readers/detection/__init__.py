"""All rules that tell the kind of a file, such as CSV, JSON lines or a README. They open no file.

- ``names`` has what a file's name says.
- ``contents`` has what its first bytes say, and which of several files decides.
- ``file_choice`` skips the files of a pattern or an archive that are of another kind.

The client applies them before a job (``client/inputs/inference/``). They are a part of the
readers, because the members of an archive and the beginning of a pipe show only while these are
read. The formats have the names of ``map_reduce.files.INPUT_FORMATS``.

**These rules are frozen** (decision 0021). A new case gets a clear error or an argument.
"""
