"""Settings that earlier releases stored with the functions of a job."""

import builtins

from map_reduce.pickling import process_settings


def test_stored_open_files_limit_is_not_mistaken_for_shared_files():
    plain_open = builtins.open
    with process_settings.protect_shared_files({"files": 20_000}):
        assert builtins.open is plain_open
