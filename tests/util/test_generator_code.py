"""What a generator's bytecode shows about changes after a ``yield``."""

import pytest

from map_reduce.util.generator_code import GeneratorFacts


def find_facts(body):
    namespace = {}
    exec(f"def generate(lines, kept):\n for line in lines:\n  {body}", namespace)
    return GeneratorFacts().extend(namespace["generate"]([], []))


@pytest.mark.parametrize(
    "body",
    [
        "entry = {}; yield entry; entry['text'] += line",
        "entry = {}; yield entry; entry[line] = kept",
        "yield (entry := {}); entry['n'] = 1",
        "entry = Entry(); yield entry; entry.text = line",
        "entry = parse(line); yield entry; add_line(entry, line)",
        "pages = []; yield line, pages; pages.append(line if kept else None)",
        "pages = []; entry = {'pages': pages}; yield entry; pages.append(line)",
    ],
)
def test_change_of_a_new_item_is_found(body):
    facts = find_facts(body)
    assert (facts.can_change, facts.can_reuse) == (True, False)


@pytest.mark.parametrize(
    "body",
    [
        "kept['n'] = line; yield kept",
        "pages = kept.setdefault(line, []); yield pages; pages.append(line)",
        "entry = {}; kept.append(entry); yield entry; kept[0]['lines'].append(line)",
    ],
)
def test_change_of_an_item_that_can_recur_is_found(body):
    assert find_facts(body).can_change


@pytest.mark.parametrize(
    "body",
    [
        "yield parse(line)",
        "row = parse(line); row['n'] = kept; yield row",
        "row = parse(line); kept.add(row['id']); yield row",
        "row = parse(line); kept[row['id']] += 1; yield row",
        "kept.append(line); yield {'text': ''.join(kept)}; kept.clear()",
        "kept += 1; yield {'n': kept}",
    ],
)
def test_generator_that_leaves_its_items_alone_is_not_watched(body):
    assert not find_facts(body).can_change


def test_only_an_operator_on_an_entry_accumulates():
    assert find_facts("row = {}; yield row; row['n'] += 1").accumulates
    assert not find_facts("row = {}; yield row; kept += line; row['n'] = kept").accumulates
