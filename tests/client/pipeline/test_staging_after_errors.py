"""Whether ``save`` keeps its staged files after losing contact with its job."""

import pytest

from map_reduce.client.pipeline.saving import open_staging_area
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import JobLostError, Unreachable


@pytest.mark.parametrize(
    ("cause", "is_kept"), [(Unreachable("no network"), True), (JobLostError("expired"), False)]
)
def test_staging_folder_is_kept_only_if_the_job_can_still_exist(tmp_path, cause, is_kept):
    with (
        pytest.raises(JobLostError),
        open_staging_area(tmp_path, None, SaveOptions(), None, lambda: True),
    ):
        raise JobLostError("the job could not be reached") from cause
    assert any(tmp_path.iterdir()) == is_kept
