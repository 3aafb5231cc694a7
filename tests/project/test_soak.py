"""The soak benchmark fills only the small disks that it has mounted for its nodes."""

import os

import pytest

from faults.soak_phase import PersistentCluster, full_disk


@pytest.mark.long
def test_nodes_use_given_data_folders(tmp_path):
    with PersistentCluster([tmp_path]) as cluster:
        assert [node.data_folder for node in cluster.nodes] == [tmp_path]


def test_shared_disk_is_never_filled(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: pytest.fail("The disk was filled."))
    with pytest.raises(OSError, match="not a disk of its own"), full_disk(tmp_path):
        pass
    assert not any(tmp_path.iterdir())
