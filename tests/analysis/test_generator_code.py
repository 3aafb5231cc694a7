"""What a generator's bytecode shows about changes after a ``yield``."""

import pytest

from map_reduce.analysis import generator_code


def find_facts(body):
    namespace = {}
    exec(f"def generate(lines, kept):\n for line in lines:\n  {body}", namespace)
    return generator_code.find_facts(namespace["generate"]([], []))


@pytest.mark.parametrize(
    "body",
    [
        "entry = {}; yield entry; entry['text'] += line",
        "entry = {}; yield entry; entry[line] = kept",
        "yield (entry := {}); entry['n'] = 1",
        "entry = parse(line); yield entry; note(entry)",
        "entry = parse(line); yield entry; entry.close()",
        "entry = Entry(); yield entry; entry.text = line",
        "entry = {}; yield entry\n  if entry is not None and entry['id']: entry['n'] += 1",
        "entry = {}; kept.append(entry); yield entry; kept[0]['lines'].append(line)",
        "pages = []; yield line, pages; pages.append(line if kept else None)",
        "pages = []; entry = {'pages': pages}; yield entry; pages.append(line)",
    ],
)
def test_change_of_a_new_item_is_found(body):
    assert find_facts(body).can_complete


@pytest.mark.parametrize(
    "body",
    [
        "kept['n'] = line; yield kept",
        "pages = kept.setdefault(line, []); yield pages; pages.append(line)",
        "lines = []; yield lines; lines += line",
        "entry = {}; yield entry; entry['n'] = 1; kept.append(dict(entry))",
        "entry = {}; last = entry; yield entry; entry['n'] = 1; yield dict(last)",
        "entry = parse(line); rows = entry['rows']; yield entry; rows.append(1); yield dict(entry)",
        "rows = []; entry = {0: rows}; yield entry; entry[0].append(1); yield rows[:]",
        "entry = kept.pop(); yield entry; entry['n'] += 1",
    ],
)
def test_change_of_an_item_that_can_recur_is_found(body):
    facts = find_facts(body)
    assert (facts.can_change, facts.can_complete) == (True, False)


@pytest.mark.parametrize(
    "body",
    [
        "yield parse(line)",
        "row = parse(line); row['n'] = kept; yield row",
        "row = parse(line); kept.add(row['id']); yield row",
        "row = parse(line); kept[row['id']] += 1; yield row",
        "kept.append(line); yield {'text': ''.join(kept)}; kept.clear()",
        "kept += 1; yield {'n': kept}",
        "total = 0\n  for n in line: total += n; yield {'total': total}",
    ],
)
def test_generator_that_leaves_its_items_alone_is_not_watched(body):
    assert not find_facts(body).can_change


@pytest.mark.parametrize(
    ("change", "is_direct", "assigns"),
    [("row['n'] += 1", True, True), ("row.close()", True, False), ("note(row)", False, False)],
)
def test_kind_of_change_is_found(change, is_direct, assigns):
    facts = find_facts(f"row = parse(line); yield row; {change}")
    assert (facts.changes_directly, facts.assigns) == (is_direct, assigns)
