"""``handle.save`` keeps the results available, whereas ``pipeline.save`` releases its run."""

import pytest

from map_reduce import reducers
from map_reduce.errors import JobError


def text_of(paths):
    return "".join(path.read_text() for path in paths)


@pytest.mark.long
def test_pipeline_results_stay_available_after_save(server, tmp_path):
    handle = server.read(range(10)).map(lambda n: n * n).start()
    squares = server.read(handle)
    saved = text_of(handle.save(tmp_path / "first"))
    assert squares.filter(lambda n: n > 40).count() == 3
    assert text_of(server.attach(handle.id).save(tmp_path / "attached")) == saved
    assert text_of(handle.save(tmp_path / "second")) == saved
    assert handle.result() == [n * n for n in range(10)]


@pytest.mark.long
def test_job_results_stay_available_after_save(server, tmp_path):
    job = server.startup(["a", "a"], lambda _, word: [(word, 1)], reducers.sum)
    assert text_of(job.save(tmp_path / "first")) == text_of(job.save(tmp_path / "second"))
    assert server.read(job).collect() == [("a", 2)]
    assert job.result() == {"a": 2}


@pytest.mark.long
def test_task_output_files_can_be_saved_again_until_released(server, tmp_path):
    lines = [f"{number:099}" for number in range(3000)]
    handle = server.read(lines).start(save_as="lines")
    for path in handle.save(tmp_path / "first"):
        path.write_text("changed")
    assert text_of(handle.save(tmp_path / "second")).split() == lines
    handle.release()
    with pytest.raises(JobError, match="released"):
        handle.save(tmp_path / "third")


def test_pipeline_save_releases_its_run(server, tmp_path):
    pipeline = server.read([1, 2]).map(abs)
    pipeline.save(tmp_path / "out")
    assert pipeline._last_run.monitor.is_released
