"""The examples in the docstrings of pipelines run."""

import doctest
import inspect
import os
import shutil

import pytest

from map_reduce import Pipeline, ServerInterface

METHODS = [name for name in dir(Pipeline) if not name.startswith("_")]
PACKAGES = {
    "to_arrow": "pyarrow",
    "to_pandas": "pandas",
    "map_batches": "pandas",
    "map_groups": "pandas",
}


@pytest.fixture
def empty_folder(tmp_path_factory, monkeypatch):
    """Change to an empty folder. Tests share it, since each new folder needs a fork server."""
    folder = tmp_path_factory.getbasetemp() / "docstrings"
    folder.mkdir(exist_ok=True)
    for path in folder.iterdir():
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    monkeypatch.chdir(folder)


@pytest.mark.parametrize("name", ["Pipeline", *METHODS])
@pytest.mark.long
def test_the_example_of_a_docstring_runs(server, name, empty_folder):
    if name in PACKAGES:
        pytest.importorskip(PACKAGES[name])
    text = inspect.getdoc(Pipeline if name == "Pipeline" else getattr(Pipeline, name))
    assert name == "Pipeline" or f".{name}(" in "".join(
        example.source for example in doctest.DocTestParser().get_examples(text)
    ), "it has no example"
    examples = doctest.DocTestParser().get_doctest(text, {"server": server}, name, None, 0)
    failed, attempted = doctest.DocTestRunner().run(examples)
    assert attempted
    assert not failed


def test_the_example_of_server_map_runs(server, empty_folder):
    text = inspect.getdoc(ServerInterface.map)
    examples = doctest.DocTestParser().get_doctest(text, {"server": server}, "map", None, 0)
    failed, attempted = doctest.DocTestRunner().run(examples)
    assert attempted
    assert not failed
