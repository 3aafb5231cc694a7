"""Computes the digests of functions and input items, from which cache keys are derived.

This package runs in the script, and in workers for the items that only they see. Start with
``fingerprint.py``.

A digest is the same in every process. It changes whenever anything changes that can affect the
output, as far as the client can detect. An object that cannot be digested gets a random digest,
because recomputing a result is better than returning a stale one.

======================== ========================================================================
``plain.py``             built-in data, at the speed of pickle
``values.py``            any object, by its pickled state
``walk.py``              the user's functions and classes, and everything that they refer to
``items.py``             the items of a run, with memoization
``stage_items.py``       the items of a call stage, independently of its earlier calls
``generated_classes.py`` items whose classes are generated at run time
``names.py``             the identity of functions that have an explicit cache version
``own_names.py``         the spelling of this library's definitions, independent of their modules
``tokens.py``            stable names for the tokens of classes, markers and modules
``sources.py``           the syntax trees of the user's modules
``packages.py``          the versions of installed packages
``process.py``           settings, environment variables and monkeypatches
``declared_files.py``    the files that are listed in ``Cache(files=…)``
======================== ========================================================================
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
