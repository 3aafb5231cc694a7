"""The soak benchmark fills only the small disks that it has mounted for its nodes."""

import os

import pytest

from faults.soak_phase import PersistentCluster, full_disk


def test_the_nodes_use_the_folders_that_they_are_given(tmp_path):
    with PersistentCluster([tmp_path]) as cluster:
        assert [node.data_folder for node in cluster.nodes] == [tmp_path]


def test_a_disk_that_others_use_is_not_filled(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: pytest.fail("The disk was filled."))
    with pytest.raises(OSError, match="not a disk of its own"), full_disk(tmp_path):
        pass
    assert not any(tmp_path.iterdir())
