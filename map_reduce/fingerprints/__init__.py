"""Computes the digests of functions and input items, from which cache keys are derived.

This package runs in the script, and in workers for the items that only they see. Start with
``fingerprint.py``.

A digest is equal in all processes. It changes with everything that can affect an output, as far as
the client can see. An object without such a digest gets a random one, because mapping again is
better than a stale result.

===================== ================================================================
``plain.py``          built-in data, at the speed of pickle
``values.py``         any object, by its pickled state
``walk.py``           the user's functions and classes, and all that they refer to
``items.py``          the many items of one run, quickly
``stage_items.py``    the items of a call stage, regardless of its earlier calls
``legacy_items.py``   items in the form that they had in earlier releases' workers
``names.py``          the names of functions whose code a version stands for
``tokens.py``         the names by which runs recognise each other's classes and markers
``sources.py``        the syntax trees of the user's modules
``packages.py``       the versions of installed packages
``process.py``        settings, environment variables, and monkeypatches
``declared_files.py`` the files that ``Cache`` names
===================== ================================================================
"""

from map_reduce.fingerprints.fingerprint import (
    Fingerprint,
    combine_parts,
    describe_change,
    describe_unknown,
    fingerprint_code,
    fingerprint_items,
)
from map_reduce.fingerprints.names import Name

__all__ = [
    "Fingerprint",
    "Name",
    "combine_parts",
    "describe_change",
    "describe_unknown",
    "fingerprint_code",
    "fingerprint_items",
]
