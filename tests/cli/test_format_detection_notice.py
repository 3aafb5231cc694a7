"""The CLI prints a one-line notice about the file format that it detected."""

import subprocess
import sys

import pytest


@pytest.mark.long
def test_detected_format_details_are_reported_in_one_line(tmp_path):
    (tmp_path / "sales.csv").write_text("Sales\n\nCity;Amount\nBonn;1.234,50\nBonn;7,5\n")
    flags = ["--key", "city", "--value", "amount", "--reduce", "count,sum", "--tsv"]
    command = [sys.executable, "-m", "map_reduce", "run", tmp_path / "sales.csv", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines()[1] == "Bonn\t2\t1242.0"
    (notice,) = [line for line in done.stderr.splitlines() if ": inferred " in line]
    assert all(part in notice for part in ("'City' as 'city'", "decimal commas", "2 lines before"))
