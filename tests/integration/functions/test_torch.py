"""Workers have PyTorch's settings, and a tensor's rows are sent without their batch."""

import pytest

from map_reduce import Options
from map_reduce.fingerprints.items import ItemDigester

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


def test_only_settings_that_change_numbers_repeat_the_calls_of_a_column(server, tmp_path):
    def multiply(vectors):
        with open(tmp_path / "calls", "a") as file:
            file.write(f"{len(vectors)}\n")
        return [str((vector[None] @ vector[:, None]).dtype) for vector in vectors]

    def run(numbers, **limits):
        rows = server.read(numbers, options=Options(cache=True))
        rows = rows.map(lambda number: {"vector": torch.full((3,), float(number))})
        rows = rows.with_column("type", multiply, "vector", batch_size=8, **limits)
        types = {row["type"] for row in rows.select("type").collect()}
        return types, sum(map(int, (tmp_path / "calls").read_text().split()))

    with torch.autocast("cpu"):
        assert run([1, 2]) == run([2, 1]) == run([2], retry=1) == ({"torch.bfloat16"}, 2)
    assert run([1, 2]) == ({"torch.float32"}, 4)
    with torch.no_grad():
        assert run([2, 3]) == ({"torch.float32"}, 5)


def test_tensors_are_identified_by_type_shape_and_elements():
    digest = ItemDigester(with_code=True).digest
    numbers = torch.arange(6)
    assert digest([numbers[::2]]) == digest([torch.tensor([0, 2, 4])])
    assert digest([numbers[::6]]) == digest([torch.tensor([0])])
    others = numbers, numbers + 1, numbers.reshape(2, 3), numbers.view(torch.float64), numbers[:0]
    assert len({digest([one]) for one in others}) == len(others)


def test_row_of_tensor_has_only_its_own_storage(server):
    def embed(numbers):
        batch = torch.tensor(numbers)[:, None] * torch.ones(4, requires_grad=True)
        return [{"vector": row} for row in batch]

    vectors = [row["vector"] for row in server.read(range(8)).map_batches(embed, 8).collect()]
    assert [one.tolist() for one in vectors] == [[number] * 4 for number in range(8)]
    assert {(one.untyped_storage().nbytes(), one.requires_grad) for one in vectors} == {(16, True)}
