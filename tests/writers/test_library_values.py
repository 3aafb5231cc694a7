"""Records and tensors of other libraries are written like dataclasses and arrays."""

from ipaddress import ip_address, ip_interface, ip_network
from pathlib import PurePosixPath

import numpy as np
import pandas as pd
import pytest
from pydantic import BaseModel, Field, HttpUrl, NameEmail, RootModel, SecretStr
from pydantic_core import Url

from map_reduce import ServerInterface
from map_reduce.errors import OutputError
from map_reduce.execution.operations.keys import make_hashable
from map_reduce.writers.arrow_table import cells_to_array
from map_reduce.writers.columns import split_all
from map_reduce.writers.formats import item_encoder
from map_reduce.writers.items import item_to_table_row, items_to_table
from map_reduce.writers.values import json_encoder


class Label(BaseModel):
    tags: list[str]
    secret: str = Field("", exclude=True)


def test_pydantic_model_is_written_as_row_or_nested_value():
    label = Label(tags=["a"])
    fields = {"tags": ["a"]}
    assert items_to_table([label]).to_pylist() == [fields]
    assert items_to_table([{"label": label}]).to_pylist() == [{"label": fields}]
    assert split_all([label, None], "value") == {("value", "tags"): [["a"], None]}
    assert json_encoder(compact=True)([label, RootModel(1)]) == '[{"tags":["a"]},{"root":1}]'


def test_model_with_to_list_method_is_encoded_as_json_list():
    class Tags(Label):
        def to_list(self):
            return self.tags

    assert json_encoder()(Tags(tags=["a"])) == '["a"]'


@pytest.mark.parametrize(
    "value",
    [
        HttpUrl("https://example.org/a"),
        Url("https://example.org/a"),
        NameEmail("Ann", "ann@example.org"),
        ip_address("::1"),
        ip_interface("192.0.2.1/24"),
        ip_network("2001:db8::/32"),
        PurePosixPath("a/b"),
    ],
)
def test_address_is_written_as_string_in_all_formats(value):
    row = {"a": value, "b": [value]}
    expected = {"a": str(value), "b": [str(value)]}
    for format in ("jsonl", "csv"):
        assert item_encoder(format)(row) == item_encoder(format)(expected)
    assert items_to_table([row]).to_pylist() == [expected]
    assert cells_to_array([value, None]).to_pylist() == [str(value), None]


@pytest.mark.parametrize("format", ["jsonl", "csv", "parquet"])
def test_secret_is_rejected_without_being_revealed(format):
    with pytest.raises(OutputError, match="SecretStr") as caught:
        item_encoder(format)({"a": SecretStr("hidden")})
    assert "hidden" not in str(caught.value)


def test_only_equal_models_are_duplicates():
    assert len({make_hashable(Label(tags=["a"], secret=secret)) for secret in "xxy"}) == 2


@pytest.mark.parametrize("shape", [(), (2,), (2, 3)])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_torch_tensor_is_written_like_numpy_array(shape, dtype):
    torch = pytest.importorskip("torch")
    tensor = torch.ones(shape, dtype=getattr(torch, dtype), requires_grad=True)
    assert items_to_table([{"v": tensor}]) == items_to_table([{"v": torch.ones(shape).numpy()}])
    assert cells_to_array([tensor]).to_pylist() == [tensor.tolist()]


@pytest.mark.long
def test_a_sqlalchemy_row_loses_no_column():
    engine = pytest.importorskip("sqlalchemy").create_engine("sqlite://")
    with engine.connect() as connection:
        rows = connection.exec_driver_sql("select 1 a, 2 b").all()
        ambiguous = connection.exec_driver_sql("select 1 a, 2 a").all()
    engine.dispose()
    assert items_to_table(rows).to_pylist() == [{"a": 1, "b": 2}]
    with pytest.raises(OutputError):
        items_to_table(ambiguous)


@pytest.mark.parametrize("shape", [(), (0,), (3,), (2, 3)])
@pytest.mark.parametrize("code", ["f4", "f8", "i2", "u8", "M8[s]", "U2", "i4,f8"])
@pytest.mark.sampled
def test_byte_order_of_array_does_not_affect_table(shape: tuple[int, ...], code: str) -> None:
    native = np.arange(1, 1 + np.prod(shape, dtype=int)).reshape(shape).astype(code)
    swapped = native.astype(native.dtype.newbyteorder())
    original_bytes = swapped.tobytes()
    expected = cells_to_array([native, native])
    item_to_table_row({"flux": swapped})
    assert items_to_table([{"flux": swapped}] * 2)["flux"].combine_chunks() == expected
    assert cells_to_array([native, swapped]) == expected
    assert cells_to_array([{"flux": swapped}] * 2).field("flux") == expected
    assert swapped.tobytes() == original_bytes


def test_big_endian_columns_of_pandas_frame_keep_their_values() -> None:
    frame = pd.DataFrame({"flux": np.array([1.5, np.nan], ">f4"), "id": np.array([1, 2], ">i2")})
    expected = [{"flux": 1.5, "id": 1}, {"flux": None, "id": 2}]
    with ServerInterface("inline", quiet=True) as server:
        assert server.read(frame).to_arrow().to_pylist() == expected
        returned = server.read([{"a": 1}]).map_batches(lambda _: frame, format="pandas")
        assert returned.to_arrow().to_pylist() == expected
