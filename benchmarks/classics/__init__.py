"""Classic MapReduce programs, and three everyday jobs on a typed CSV file.

Each ``with_*`` module has one function per program, which takes the path of the program's input.
All implementations of a program use the same algorithm, and share the code in ``functions.py`` and
``vectors.py``.
"""
