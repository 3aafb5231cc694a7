"""The small copy of the package has the thresholds and probes that the comparison relies on."""

import shutil

import pytest
from small_package import PACKAGE, set_constants
from small_thresholds import SMALL_THRESHOLDS


def test_every_listed_threshold_exists(tmp_path):
    for module, constants in SMALL_THRESHOLDS.items():
        shutil.copy(PACKAGE / module, tmp_path / "module.py")
        set_constants(tmp_path / "module.py", constants)


def test_missing_threshold_is_an_error(tmp_path):
    (tmp_path / "module.py").write_text("from other import SIZE\nSIZE_MAX = 1\n")
    with pytest.raises(LookupError, match="does not define SIZE"):
        set_constants(tmp_path / "module.py", {"SIZE": 2})
