"""A dataset can be attached by id and read until it is released."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from waiting import eventually

from map_reduce import Csv, Options, ServerInterface, reducers
from map_reduce.cli.entry_point import main
from map_reduce.client.jobs import launch, submission
from map_reduce.client.jobs.attached_dataset import attach_dataset
from map_reduce.errors import JobError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster() -> Iterator[ChaosCluster]:
    with ChaosCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def owner(cluster: ChaosCluster) -> Iterator[ServerInterface]:
    with cluster.server() as server:
        yield server


@pytest.mark.slow
def test_attached_dataset_is_readable_and_deleted_only_by_release(
    cluster: ChaosCluster, owner: ServerInterface
) -> None:
    stored = owner.dataset({"a": 1, "b": 2})
    with cluster.server() as other:
        attached = other.attach(stored.id)
        job = other.startup(attached, lambda key, value: [(key, value)], reducers.sum)
        assert job.result() == {"a": 1, "b": 2}
        assert other.read(attached, options=Options(cache=True)).count() == 2
    del attached, job, other
    gc.collect()
    assert owner.read(stored).collect() == [("a", 1), ("b", 2)]
    owner.attach(stored.id).release()
    # The master notifies the nodes of the deletion without waiting for them.
    eventually(lambda: stored.id not in [job.id for job in owner.jobs()], what="the deletion")


def test_attached_file_dataset_keeps_its_format(owner: ServerInterface, tmp_path: Path) -> None:
    (path := tmp_path / "towns.csv").write_text("town,people\nUlm,3\n")
    with owner.dataset(Csv(path)) as stored:
        path.unlink()
        assert owner.read(owner.attach(stored.id)).collect() == [{"town": "Ulm", "people": "3"}]


def test_input_stored_by_pipeline_can_be_attached(cluster: ChaosCluster) -> None:
    # Closing the server releases the input now, instead of later in a background thread.
    with cluster.server() as owner:
        numbers = owner.read(iter(range(5)))
        assert numbers.count() == 5
        (job,) = (job for job in owner.jobs() if job.name == "input of a pipeline")
        assert owner.read(owner.attach(job.id)).collect() == numbers.collect() == [0, 1, 2, 3, 4]


def test_fetching_results_of_dataset_raises_error(
    cluster: ChaosCluster,
    owner: ServerInterface,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    with owner.dataset(range(5)) as stored:
        attached = owner.attach(stored.id)
        for fetch in (attached.result, attached.stream, attached.broadcast):
            with pytest.raises(JobError, match="is a dataset"):
                fetch()
        with pytest.raises(JobError, match="is a dataset"):
            attached.save(tmp_path / "out")
        assert main(["fetch", stored.id, "--address", str(cluster.nodes[0].address)]) != 0
        assert "is a dataset" in capsys.readouterr().err
        assert owner.read(stored).count() == 5


def test_dataset_from_earlier_release_is_rejected(owner: ServerInterface) -> None:
    # Earlier releases stored a dataset as a job with no input and no list of blocks.
    job_id = submission.submit(owner._session, launch.dataset_job("old", 60), [], slots=1).job_id
    with pytest.raises(JobError, match="dataset of an earlier version"):
        owner.read(owner.attach(job_id)).count()


def test_job_without_input_is_not_treated_as_dataset(owner: ServerInterface) -> None:
    job = owner.startup([], lambda key, value: [], reducers.sum)
    assert owner.attach(job.id).result() == {}


def test_job_with_lost_specification_is_not_treated_as_dataset(owner: ServerInterface) -> None:
    job = owner.startup([], lambda key, value: [], reducers.sum)
    submitted, status = launch.find_submitted_job(owner._session, job.id)
    lost = replace(status, spec=replace(status.spec, name="0" * len(job.id)))
    for phase in ("waiting", "failed"):
        unfinished = replace(lost, progress=replace(status.progress, phase=phase))
        assert attach_dataset(owner._session, submitted, unfinished) is None
