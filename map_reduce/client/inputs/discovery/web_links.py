"""Extracts the links from an HTML directory listing. This module sends no requests."""

from __future__ import annotations

import re
from html.parser import HTMLParser
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote, urljoin, urlsplit

from map_reduce.readers.storage.web_requests import host_and_port

_URL_IN_TEXT = re.compile(r"https?://[-\w@:%+.~#?&/=]*[-\w/=]", re.ASCII)
_OTHER_SCHEME = re.compile(r"(?i)(mailto|javascript|tel|data|magnet|about):|\w+://")
_NEXT_TEXT = re.compile(r"(?i)(next|more|older|load more|show more)( \w+)?\W*|[>›»→]+")
_NUMBERED_PAGE = re.compile(r"/(page/\d+/?|index[-_]?\d*\.html?)$")
_PAGE_PARAMETER = re.compile(
    r"(?i)p|pg|.*page(.?(no|num|number|token))?|offset|start|skip|from|after|next|marker|cursor"
    r"|continuation.*"
)


class PageLinks(NamedTuple):
    """The absolute links of a page, without fragments."""

    entries: list[str]
    pages: list[str]
    """Links to further pages of the same directory listing."""


class _Link(NamedTuple):
    target: str
    is_next: bool
    text: list[str]


class _LinkParser(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.base = ""
        self.links: list[_Link] = []
        # Collects the text of the current <a> element, or is None outside of one.
        self._text: list[str] | None = None

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        target = (attributes.get("href") or "").strip()
        is_next = "next" in (attributes.get("rel") or "").lower().split()
        if tag == "base":
            self.base = self.base or target
        elif target and (tag in ("a", "area") or is_next):
            self.links.append(_Link(target, is_next, []))
            self._text = self.links[-1].text if tag == "a" else None

    def handle_endtag(self, tag: str) -> None:
        if tag == "a":
            self._text = None

    def handle_data(self, data: str) -> None:
        if self._text is not None:
            self._text.append(data)
        else:
            self.links += [
                _Link(address, is_next=False, text=[]) for address in _URL_IN_TEXT.findall(data)
            ]


def parse_links(page: str, address: str) -> PageLinks:
    """Return the links in an HTML page, resolved against the page's URL."""
    parser = _LinkParser()
    parser.feed(page)
    parser.close()
    base = urljoin(address, parser.base)
    here = urlsplit(address)
    links = PageLinks([], [])
    for link in parser.links:
        target = link.target
        if not re.match("(?i)https?://", target):
            if _OTHER_SCHEME.match(target):
                continue
            # Keep a file name that contains a colon from being parsed as a URL scheme.
            if re.match("[^/?#]*:", target):
                target = f"./{target}"
        try:
            url = urlsplit(urljoin(base, target))._replace(fragment="")
            is_page = _is_page(link, url, here)
        except ValueError:
            # An invalid URL cannot refer to a file in this folder.
            continue
        (links.pages if is_page else links.entries).append(url.geturl())
    return links


def _is_page(link: _Link, url: SplitResult, here: SplitResult) -> bool:
    if host_and_port(url) != host_and_port(here):
        return False
    names = _names(url)
    own = _names(here)
    is_same_folder = names == own or (names == own[:-1] and not here.path.endswith("/"))
    parameters = [name for name, _ in parse_qsl(url.query)] if is_same_folder else []
    if link.is_next or any(map(_PAGE_PARAMETER.fullmatch, parameters)):
        return True
    text = " ".join("".join(link.text).split())
    if text.isdigit() and _NUMBERED_PAGE.search(url.path):
        return True
    is_name = text.rstrip("/") in names[-1:]
    can_be_page = is_same_folder or url.path.endswith(("/", ".html", ".htm", ".php"))
    return can_be_page and not is_name and _NEXT_TEXT.fullmatch(text) is not None


def relative_link_parts(folder: str, link: str) -> tuple[str, ...] | None:
    """Return a link's unescaped path components relative to a folder, or None if it is outside."""
    top = urlsplit(folder)
    url = urlsplit(link)
    start = _names(top)
    names = _names(url)
    if host_and_port(top) != host_and_port(url) or names[: len(start)] != start:
        return None
    return names[len(start) :]


def _names(url: SplitResult) -> tuple[str, ...]:
    return tuple(unquote(name, errors="surrogateescape") for name in url.path.split("/") if name)
