"""A rehearsed arrival leaves the process as it was."""

from __future__ import annotations

import os
import sys
import warnings

from map_reduce.pickling import HERE, arrival, process_settings


def state() -> object:
    main = sys.modules["__main__"]
    about = (
        process_settings.settings_taken(),
        dict(os.environ),
        [*sys.path],
        [*sys.meta_path],
        [*warnings.filters],
    )
    return about, id(main), dict(vars(main)), vars(HERE.main)["__name__"], HERE.files, HERE.problems


def test_a_rehearsal_changes_nothing() -> None:
    before = state()
    arrival.rehearse()
    assert state() == before
    assert "rehearsed" not in vars(HERE.main)
    assert not HERE.is_private
