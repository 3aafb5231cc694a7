"""Workers have PyTorch's settings, and a tensor's rows are sent without their batch."""

import pytest

from map_reduce import Options

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.long


def describe(_):
    product = torch.ones(1, 1, requires_grad=True, device="cpu") @ torch.ones(1, 1, device="cpu")
    flags = torch.backends.cudnn.allow_tf32, torch.get_float32_matmul_precision()
    return (
        *flags,
        *map(str, (product.dtype, torch.ones(1).device)),
        *(product.requires_grad, product.is_inference()),
    )


async def describe_async(item):
    return describe(item)


@pytest.mark.parametrize(
    ("function", "limits"),
    [(describe, {}), (describe, {"concurrency": 2}), (describe_async, {"concurrency": 2})],
)
def test_settings_apply_in_each_thread_of_a_worker(server, monkeypatch, function, limits):
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    with torch.inference_mode(), torch.autocast("cpu"), torch.device("meta"):
        expected = describe(0)
        assert server.read([1, 2]).map(function, **limits).collect() == [expected] * 2


def test_changed_setting_invalidates_cached_work(server):
    step = server.read([1], options=Options(cache=True)).map(describe)
    assert step.collect() == [describe(0)]
    with torch.no_grad():
        assert step.collect() == [describe(0)]


def test_row_of_tensor_has_only_its_own_storage(server):
    def embed(numbers):
        batch = torch.tensor(numbers)[:, None] * torch.ones(4, requires_grad=True)
        return [{"vector": row} for row in batch]

    vectors = [row["vector"] for row in server.read(range(8)).map_batches(embed, 8).collect()]
    assert [one.tolist() for one in vectors] == [[number] * 4 for number in range(8)]
    assert {(one.untyped_storage().nbytes(), one.requires_grad) for one in vectors} == {(16, True)}
