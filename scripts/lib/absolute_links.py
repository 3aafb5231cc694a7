"""Make the relative links of a Markdown file absolute, so that they work outside the repository.

python scripts/lib/absolute_links.py FILE REPOSITORY_URL COMMIT
"""

import re
import sys
from pathlib import Path

RELATIVE_LINK = re.compile(r"(?P<image>!?)(?P<text>\[[^\]]*\])\((?![a-z]+:|#)(?P<path>[^)\s]+)\)")


def make_absolute(markdown: str, repository: str, commit: str) -> str:
    def rewrite(link: re.Match[str]) -> str:
        # An image needs the file itself, instead of the page that shows it.
        view = "raw" if link["image"] else "blob"
        url = f"{repository.rstrip('/')}/{view}/{commit}/{link['path']}"
        return f"{link['image']}{link['text']}({url})"

    return RELATIVE_LINK.sub(rewrite, markdown)


if __name__ == "__main__":
    file = Path(sys.argv[1])
    rewritten = make_absolute(file.read_text(encoding="utf-8"), *sys.argv[2:])
    file.write_text(rewritten, encoding="utf-8")
