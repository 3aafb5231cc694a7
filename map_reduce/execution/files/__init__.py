"""Finds the files on which a cached result depends: those that were read, and those that are named.

- ``named_paths.py`` searches items and results for paths, which covers readers in compiled code.
- ``file_log.py`` collects the states of the files of one call, set-up or partial output.
- ``earlier_reads.py`` adds the files that a function keeps in memory, or that its code names.
- ``function_code.py`` finds a function's loaders and paths in its code.
- ``set_ups.py`` records the files of a ``per_worker`` value, for all work that uses the value.
- ``observer.py`` adds the files that Python code accesses to the open logs.
- ``task_files.py`` is the log of a task. ``path_watch.py`` chooses the calls that it searches.

``fingerprints/file_states.py`` compares the states later.
See "Files" in ``docs/internals/cache.md``.
"""
