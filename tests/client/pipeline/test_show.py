"""``show`` prints the first items as a table."""

from decimal import Decimal

import pytest

from map_reduce.client.pipeline import show


def test_show_aligns_the_cells(read, capsys):
    rows = [
        {"city": "東京", "zip": "7", "amount": Decimal("10.50")},
        {"city": "a\n\x1b", "zip": "0150", "amount": None},
        {"city": "", "zip": "1", "amount": 3, "note": "x" * 100},
        {"hidden": 1},
    ]
    read(rows).show(3)
    assert capsys.readouterr().out.splitlines() == [
        "city     zip   amount  note",
        "東京     7      10.50  None",
        r"a\n\x1b  0150    None  None",
        "         1          3  " + "x" * 59 + "…",
        "… and more",
    ]


@pytest.mark.parametrize(
    ("items", "count", "text"),
    [
        ([], 10, "no rows\n"),
        ([("a", 1)], 1, "key  value\na        1\n"),
        ([("a", 1)], 0, "key  value\n… and more\n"),
        ([({"id": 1}, {"id": 2})], 1, "id  id_right\n 1         2\n"),
    ],
)
def test_show_prints_same_columns_as_saved_files(capsys, items, count, text):
    show.show_items(items, count)
    assert capsys.readouterr().out == text


def test_show_in_notebook_displays_escaped_html_table(monkeypatch, capsys):
    shown = []
    monkeypatch.setattr(show, "get_notebook_display", lambda: lambda d, raw: shown.append(d))
    show.show_items([{"<a>": "<b>"}, {}], 1)
    assert shown[0]["text/html"] == (
        "<table><tr><th>&lt;a&gt;</th></tr><tr><td>&lt;b&gt;</td></tr></table><div>… and more</div>"
    )
    assert not capsys.readouterr().out
