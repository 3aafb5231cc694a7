"""The site: Sphinx makes it from the pages as they stand. ``scripts/docs`` builds it.

The source folder is the clone's own, so that links between pages are the same here and on the site.
The README is its first page, and the lists of ``docs/README.md`` are its contents.
"""

from __future__ import annotations

import posixpath
import re
import shutil
from pathlib import Path
from typing import Any

from sphinx.util import logging
from sphinx.util.nodes import make_refnode

import map_reduce

project = "map-reduce"
author = copyright = "the map-reduce authors"
version = release = map_reduce.__version__

extensions = ["myst_nb", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "README"
exclude_patterns = [".*"]  # Sphinx follows links, and the files of Wine have one to the root
include_patterns = [
    *(
        "*.md",
        "docs/*.md",
        "docs/*/*.md",
        "docs/start/notebook.ipynb",
        "tests/README.md",
        "benchmarks/*.md",
    ),
]
suppress_warnings = ["myst.header"]  # a page of the site may begin with a second title

myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence"]
nb_execution_mode = "force"
nb_execution_raise_on_error = True
nb_execution_timeout = 120

napoleon_use_ivar = True
autodoc_member_order = "bysource"
autodoc_typehints = "none"  # any other value shows the overloads in place of the real signature
add_module_names = False
toc_object_entries = False  # the entries have headings

html_theme = "furo"
html_title = f"map-reduce {release}"
html_static_path = ["static"]
html_css_files = ["tables.css", "sidebar.css"]
html_js_files = ["sidebar.js"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
html_copy_source = False
html_show_sourcelink = False

MAINTAINER_PAGES = (
    "docs/internals/",
    "docs/decisions/",
    "docs/architecture",
    "docs/upgrading",
    "docs/earlier-releases",
    "CONTRIBUTING",
    "tests/",
    "benchmarks/",
)
"""Prefixes of the pages that the search omits, because they would outrank the pages for users."""

PAGE_LINK = re.compile(r"\]\(([^)#]+)\.(?:md|ipynb)\)")
VAGUE_ARGUMENTS = re.compile(r"\[.*\b(?:Any|[A-Z]|T_co|Key|Value)\b.*\]")


def list_pages(folder: str, text: str, caption: str = "") -> str:
    """Return a hidden table of contents with the pages that a text in this folder links to."""
    pages = (posixpath.normpath(f"/{folder}/{name}") for name in PAGE_LINK.findall(text))
    options = f":hidden:\n:caption: {caption}" if caption else ":hidden:"
    return "\n".join(["", "```{toctree}", options, "", *dict.fromkeys(pages), "```", ""])


def add_contents(app: Any, page: str, source: list[str]) -> None:
    """Give Sphinx the sections and the order of pages, which readers of the Markdown have too."""
    if page == "README":
        index = Path(app.srcdir, "docs/README.md").read_text(encoding="utf-8")
        source[0] += list_pages("docs", "[](README.md)")
        for section in re.split(r"^## ", index, flags=re.M)[1:]:
            source[0] += list_pages("docs", section, caption=section.partition("\n")[0])
    elif page == "docs/decisions/README":
        rows = re.findall(r"^\|.*", source[0], re.M)
        source[0] += list_pages("docs/decisions", "\n".join(rows))


def exclude_from_search(app: Any, env: Any) -> None:
    """Keep the maintainers' pages out of the search index."""
    for page in env.found_docs:
        if page.startswith(MAINTAINER_PAGES):
            env.metadata[page]["no-search"] = ""


def tidy_signature(
    app: Any, kind: str, name: str, value: Any, options: Any, signature: str | None, returns: Any
) -> tuple[str, str] | None:
    """Abbreviate default options, and add the return type if it tells the reader something."""
    if signature is None:
        return None
    signature = signature.replace(repr(map_reduce.Options()), "Options()")
    returned = VAGUE_ARGUMENTS.sub("", str(getattr(value, "__annotations__", {}).get("return", "")))
    is_vague = returned == "Any" or len(returned) == 1  # a single letter is a type variable
    is_internal = name.startswith("map_reduce.maps.")
    return signature, "" if is_vague or is_internal else returned


def protect_colon(
    app: Any, kind: str, name: str, value: Any, options: Any, lines: list[str]
) -> None:
    """Begin a property's text with a comment, or Napoleon takes all before a colon for its type."""
    if kind == "property":
        lines[:0] = ["..", ""]


def join_attribute_names(
    app: Any, kind: str, name: str, value: Any, options: Any, lines: list[str]
) -> None:
    """Write ``a, b`` in a list of attributes as ``a/b``, or Sphinx takes ``a,`` for a type."""
    lines[:] = [
        re.sub(r"^:ivar [\w, ]+:", lambda field: field[0].replace(", ", "/"), line)
        for line in lines
    ]


def shorten_overview(
    app: Any, kind: str, name: str, value: Any, options: Any, lines: list[str]
) -> None:
    """Keep only the first paragraph of an entry that repeats one of another page."""
    if options.get("no-index") and "" in lines:
        del lines[lines.index("") + 1 :]


def link_short_name(app: Any, env: Any, node: Any, text: Any) -> Any:
    """Link a name such as ``Dataset`` to its entry, even if that belongs to another module."""
    if node.get("refdomain") != "py" or not node["reftarget"][:1].isupper():
        return None
    for name, entry in env.domains["py"].objects.items():
        if name.endswith(f".{node['reftarget']}"):
            page = node.get("refdoc", entry.docname)
            return make_refnode(app.builder, page, entry.docname, entry.node_id, text, name)
    return None


def check_entries(app: Any, env: Any) -> None:
    """Warn of public names that the API reference lacks."""
    names = [*map_reduce.__all__]
    for kind in (map_reduce.ServerInterface, map_reduce.Pipeline):
        names += [f"{kind.__name__}.{name}" for name in dir(kind) if not name.startswith("_")]
    for name in names:
        if not name.startswith("_") and f"map_reduce.{name}" not in env.domains["py"].objects:
            logging.getLogger(__name__).warning("%s has no entry in docs/api/", name)


def add_index(app: Any, error: Exception | None) -> None:
    """The README is also what a browser finds at the site's address."""
    if error is None and app.builder.name == "html":
        shutil.copy(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app: Any) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_contents)
    app.connect("autodoc-process-signature", tidy_signature)
    app.connect("autodoc-process-docstring", protect_colon, priority=400)  # before Napoleon
    app.connect("autodoc-process-docstring", join_attribute_names)
    app.connect("autodoc-process-docstring", shorten_overview)
    app.connect("missing-reference", link_short_name)
    app.connect("env-updated", exclude_from_search)
    app.connect("env-check-consistency", check_entries)
    app.connect("build-finished", add_index)
