"""Deterministic simulators that test the library's protocols under faults.

Each simulator runs in one thread and in virtual time, and a seed determines the whole run. The
production code runs unchanged: only threads, disks and the network are replaced. This package is
for developers and is not installed. Start with ``README.md``, which describes each folder.
"""
