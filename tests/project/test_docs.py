"""Checks that the manual's links resolve, its examples run, and it covers the public interface."""

from __future__ import annotations

import argparse
import functools
import json
import re
import shlex
import sys
from itertools import takewhile
from pathlib import Path

import pytest
from manual_pages import COMMAND, PYTHON, ROOT, copy_examples, run, run_command, run_python_blocks

from map_reduce import ServerInterface, errors
from map_reduce.cli.parser import build_parser
from map_reduce.job import Options

pytestmark = pytest.mark.long

DOCS = ROOT / "docs"
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *DOCS.rglob("*.md"),
        ROOT / "tests/README.md",
        ROOT / "benchmarks/README.md",
    ]
)
README = (ROOT / "README.md").read_text(encoding="utf-8")

SECTIONS = ("start", "guides", "reference", "operating", "internals")
GUIDES = sorted((DOCS / "guides").glob("*.md"))
FOR_USERS = [
    ROOT / "README.md",
    *(page for name in SECTIONS[:3] for page in sorted((DOCS / name).glob("*.md"))),
]
"""The pages whose examples are executed, as one script per page."""

TESTED_ELSEWHERE = {"shell-one-liners", "test-your-program", "call-a-web-service"}
"""Pages that have their own tests.

See ``tests/cli/test_one_liners.py``, ``tests/testing/test_testing_kit.py`` and
``test_web_service_guide.py``.
"""

LINK = re.compile(r"\]\((?![a-z]+:)([^)\s#]*)(#[^)\s]*)?\)")

DIARY = re.compile(
    r"\b(?:previously|formerly|earlier version|since then|yesterday|that day|some hours"
    r"|(?:day|night|hours?) before|hours? ago|(?<!\bis )(?<!\bare )(?<!\bbe )used to(?= \w)"
    r"|(?:is|was|are|were) mended|came later)\b|\| before \| now",
    re.IGNORECASE,
)


shared_parser = functools.cache(build_parser)


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).with_suffix("").as_posix()


def each_page():
    return pytest.mark.parametrize("page", [pytest.param(page, id=name_of(page)) for page in PAGES])


def without_code(text: str) -> str:
    return re.sub(r"^```.*?^```|`[^`\n]+`", "", text, flags=re.MULTILINE | re.DOTALL)


@functools.cache
def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub and the documentation site generate for a page's headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)
    titles = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    plain = [re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", title).lower() for title in titles]
    return {re.sub(r"[^\w\- ]", "", title).strip().replace(" ", "-") for title in plain}


def links(page: Path) -> list[tuple[Path, str]]:
    """Return the target file and anchor of each link on a page."""
    match = LINK.findall(without_code(page.read_text(encoding="utf-8")))
    return [((page.parent / path).resolve() if path else page, mark[1:]) for path, mark in match]


@each_page()
def test_links_and_anchors_resolve(page):
    for target, anchor in links(page):
        assert target.exists(), target
        assert not anchor or anchor in anchors(target), f"{target}#{anchor}"


def test_files_named_in_maintainer_docs_exist():
    pages = [ROOT / "CONTRIBUTING.md", DOCS / "architecture.md", *(DOCS / "internals").glob("*.md")]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    named = set(re.findall(r"`([\w/]+\.py)`", text))
    assert len(named) > 40
    assert [
        name
        for name in named
        if not any((ROOT / top / name).exists() for top in ("map_reduce", "."))
    ] == []


def test_index_links_to_every_page():
    index, decisions = DOCS / "README.md", DOCS / "decisions"
    assert index in {target for target, _ in links(ROOT / "README.md")}
    named = {target for target, _ in links(index)}
    assert {page for page in PAGES if page.parent != decisions} <= {
        *named,
        index,
        ROOT / "README.md",
    }
    listed = {target for target, _ in links(decisions / "README.md")}
    assert {*decisions.glob("0*.md")} <= listed


def test_pages_named_in_messages_and_comments_exist():
    folders = ("map_reduce", "native", "examples", "deploy", "scripts", "benchmarks", "simulation")
    files = [path for name in folders for path in (ROOT / name).rglob("*") if path.is_file()]
    files = [path for path in files if path.suffix in ("", ".py", ".js", ".json", ".service")]
    files += [ROOT / "Dockerfile", ROOT / "compose.yaml", ROOT / "pyproject.toml"]
    named = {
        (ROOT / page, anchor, path.name)
        for path in files
        if "data" not in path.relative_to(ROOT).parts
        for page, anchor in re.findall(
            r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text("utf-8", errors="replace")
        )
    }
    assert len(named) > 20
    for page, anchor, source in named:
        assert page.exists(), f"{source} names {page}"
        assert not anchor or anchor in anchors(page), f"{source} names {page}#{anchor}"


@pytest.mark.parametrize("page", GUIDES, ids=name_of)
def test_guide_starts_with_example_and_ends_with_traps_section(page):
    text = page.read_text(encoding="utf-8")
    before_program = re.split(r"^```python$|^    map-reduce ", text, flags=re.MULTILINE)[0]
    assert len(before_program.split()) < 100
    assert re.findall(r"^## (.*)", without_code(text), re.MULTILINE)[-1] == "Traps"


@pytest.mark.parametrize("page", GUIDES, ids=name_of)
def test_guide_has_at_most_five_traps(page):
    traps = page.read_text(encoding="utf-8").partition("\n## Traps\n")[2]
    assert 1 <= len(re.findall(r"^- ", traps, re.MULTILINE)) <= 5


@each_page()
def test_docs_describe_current_behavior_not_history(page):
    text = without_code(page.read_text(encoding="utf-8"))
    assert not [match[0] for match in DIARY.finditer(text)]


@pytest.fixture
def folder(tmp_path):
    return copy_examples(tmp_path)


@pytest.fixture
def bucket(folder):
    """Serve ``s3://bucket`` locally for the examples."""
    pytest.importorskip("moto")
    from loopback_only import loopback_only
    from store_servers import closing_store_connections, s3_server

    with (
        loopback_only(),
        closing_store_connections(),
        s3_server() as server,
        pytest.MonkeyPatch.context() as patch,
    ):
        server.files.mkdir("bucket")
        orders = (folder / "examples/sample_orders.csv").read_bytes()
        server.files.pipe_file("bucket/sales/all.csv", orders)
        patch.setenv("AWS_ACCESS_KEY_ID", server.options["key"])
        patch.setenv("AWS_SECRET_ACCESS_KEY", server.options["secret"])
        yield


@pytest.mark.parametrize(
    "page", [page for page in FOR_USERS if page.stem not in TESTED_ELSEWHERE], ids=name_of
)
def test_examples_in_user_docs_run(page, folder, request):
    text = page.read_text(encoding="utf-8")
    if page.stem == "logging":
        for package in ("loguru", "structlog"):
            pytest.importorskip(package)
    if page.parent.name == "reference" and "s3://" in "".join(PYTHON.findall(text)):
        request.getfixturevalue("bucket")
    printed, expected = run_python_blocks(text, folder)
    if page.name == "README.md":  # test_readme.py checks what its last example prints
        del printed[-2:]
    assert printed == expected
    for command in COMMAND.findall(text):
        if command.startswith("map-reduce run"):
            run_command(command, folder)


def test_excel_recipe_saves_formula_like_strings_as_text(tmp_path):
    openpyxl = pytest.importorskip("openpyxl")
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    blocks = PYTHON.findall((DOCS / "guides/tables.md").read_text(encoding="utf-8"))
    (block,) = [block for block in blocks if "def save_workbook" in block]
    definition = block.partition("\nnotes = ")[0]
    names = {"pandas": pandas}
    exec(definition, names)

    path = tmp_path / "notes.xlsx"
    with ServerInterface("inline", quiet=True) as server:
        rows = server.read([{"=header": "=1+1", "error": "#N/A", "number": 2}])
        names["save_workbook"](rows, path, "Notes")

    # Check the cell types, because Excel() returns "=1+1" for an uncalculated formula too.
    header, row = openpyxl.load_workbook(path)["Notes"].iter_rows()
    assert [cell.data_type for cell in header] == ["s", "s", "s"]
    assert [(cell.value, cell.data_type) for cell in row] == [
        ("=1+1", "s"),
        ("#N/A", "s"),
        (2, "n"),
    ]


@each_page()
def test_documented_commands_parse(page):
    text = page.read_text(encoding="utf-8").replace("\\\n", "")
    for command in COMMAND.findall(text):
        arguments = [*takewhile(lambda word: word[:1] not in "|>&", shlex.split(command)[1:])]
        assert shared_parser().parse_args(arguments).command, command


NOTEBOOK = """
import ast, io, json, sys
from contextlib import redirect_stdout

names = {"__name__": "__main__"}
outputs = []
for cell in json.load(open("notebook.ipynb", encoding="utf-8"))["cells"]:
    if cell["cell_type"] == "code":
        *lines, last = ast.parse("".join(cell["source"])).body
        with redirect_stdout(io.StringIO()) as printed:
            exec(compile(ast.Module(lines, []), "cell", "exec"), names)
            if isinstance(last, ast.Expr):
                value = eval(compile(ast.Expression(last.value), "cell", "eval"), names)
                print(end="" if value is None else repr(value))
            else:
                exec(compile(ast.Module([last], []), "cell", "exec"), names)
        outputs.append(printed.getvalue())
json.dump(outputs, sys.stdout)
"""
"""A script that runs the notebook's cells, and prints their outputs as JSON."""


def test_notebook_reproduces_its_stored_outputs():
    cells = json.loads((DOCS / "start/notebook.ipynb").read_text(encoding="utf-8"))["cells"]
    stored = [
        "".join(
            "".join(output.get("text") or output["data"]["text/plain"])
            for output in cell["outputs"]
        )
        for cell in cells
        if cell["cell_type"] == "code"
    ]
    done = run([sys.executable, "-c", NOTEBOOK], DOCS / "start")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == stored


def flags():
    """List every command with its flags, except the hidden ones."""
    todo = [("map-reduce", build_parser())]
    while todo:
        name, parser = todo.pop()
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                todo += [(f"{name} {command}", sub) for command, sub in action.choices.items()]
            elif action.help != argparse.SUPPRESS and action.option_strings:
                yield name, action.option_strings[-1]


def test_every_command_and_flag_is_described():
    text = (DOCS / "reference/commands.md").read_text(encoding="utf-8")
    top, *sections = re.split(r"^## ", text, flags=re.M)
    parts = [*sections, *re.findall(r"^\| (`map-reduce .*)", text, re.MULTILINE)]
    missing = []
    for command, flag in flags():
        name = " ".join(command.split()[:2])
        about = [part for part in parts if re.match(rf"`{name}\b", part)]
        if not about or (flag != "--help" and flag not in "".join([top, *about])):
            missing.append(f"{command} {flag}")
    assert not missing


def test_every_job_option_is_described():
    text = (DOCS / "reference/options.md").read_text(encoding="utf-8")
    assert not [name for name in Options.__struct_fields__ if f"`{name}`" not in text]


def test_every_error_is_described():
    text = (DOCS / "reference/errors.md").read_text(encoding="utf-8")
    kinds = [name for name, kind in vars(errors).items() if isinstance(kind, type)]
    raised = [name for name in kinds if issubclass(getattr(errors, name), Exception)]
    assert not [name for name in raised if f"`{name}`" not in text]


def test_doc_checks_detect_sample_violations(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "# What *is* it?\n[a](b.md#c) `[x](y)` [d](#what-is-it)\n```\n# no title\n```\n"
    )
    assert links(page) == [(tmp_path / "b.md", "c"), (page, "what-is-it")]
    assert anchors(page) == {"what-is-it"}
    assert DIARY.search("It was slow some hours before.")
    assert DIARY.search("This used to fail.")
    assert not DIARY.search("It is used to name files, before a job.")
    assert len(PAGES) > 30
