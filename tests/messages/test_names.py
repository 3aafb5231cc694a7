"""Tests the index that looks up stored names by job."""

from map_reduce.messages.names import NamesByJob

ONE, TWO = "1" * 64, "2" * 64


def test_names_can_be_looked_up_by_job_or_prefix():
    names = NamesByJob()
    for name in (ONE, f"{ONE}/map/0", f"{ONE}/map/1", f"{ONE}/input/0", TWO, "check/1"):
        names.add(name)
        names.add(name)
    assert names.of_job(ONE) == [ONE, f"{ONE}/map/0", f"{ONE}/map/1", f"{ONE}/input/0"]
    assert names.starting_with(ONE) == names.of_job(ONE)
    assert names.starting_with(f"{ONE}/map/") == [f"{ONE}/map/0", f"{ONE}/map/1"]
    assert names.starting_with("1") == names.of_job(ONE)
    assert len(names.starting_with("")) == 6
    for name in names.of_job(ONE):
        names.discard(name)
        names.discard(name)
    assert names.of_job(ONE) == []
    assert names.starting_with("") == [TWO, "check/1"]
