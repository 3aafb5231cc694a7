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

from map_reduce import __version__

project = "map-reduce"
author = copyright = "the map-reduce authors"
version = release = __version__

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
        "benchmarks/README.md",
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
autodoc_default_options = {"members": True}
autodoc_typehints = "signature"
autodoc_preserve_defaults = True
add_module_names = False

html_theme = "furo"
html_title = f"map-reduce {release}"
html_copy_source = False
html_show_sourcelink = False

PAGE_LINK = re.compile(r"\]\(([^)#]+)\.(?:md|ipynb)\)")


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


def add_index(app: Any, error: Exception | None) -> None:
    """The README is also what a browser finds at the site's address."""
    if error is None and app.builder.name == "html":
        shutil.copy(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app: Any) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_contents)
    app.connect("build-finished", add_index)
