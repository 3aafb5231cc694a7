"""Cache lookups match Decimals even if a file format has changed their number of decimal places."""

from decimal import Decimal

import pytest

from map_reduce.migrations.decimal_scales import DEPTH_MAX, FORMS_MAX, iter_decimal_variants

PRICE, IN_FILE = Decimal("12.90"), Decimal("12.900000000")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"price": PRICE, "n": 1}, {"price": IN_FILE, "n": 1}),
        ({"price": PRICE, "tax": Decimal("0.1")}, {"price": IN_FILE, "tax": Decimal("0.1")}),
        ([{"a": [Decimal("0.00"), PRICE]}], [{"a": [Decimal("0E-9"), IN_FILE]}]),
        (("key", Decimal("0.0123456789")), ("key", Decimal("0.012345678900000000"))),
        (Decimal("1" * 25 + ".5"), Decimal("1" * 25 + ".500000000")),
    ],
)
def test_alternate_decimal_forms_are_symmetric(one, other):
    assert repr(other) in map(repr, iter_decimal_variants(one))
    assert repr(one) in map(repr, iter_decimal_variants(other))
    assert all(form == one for form in iter_decimal_variants(other))


def test_wide_row_has_limited_number_of_alternate_forms():
    forms = [*iter_decimal_variants(dict.fromkeys(range(40), PRICE))]
    assert repr(forms[0]) == repr(dict.fromkeys(range(40), IN_FILE))
    assert len(forms) <= FORMS_MAX


def test_items_without_ordinary_decimals_have_no_alternate_forms():
    circle = []
    circle += [circle] * 100
    for item in ({"a": 1.5}, Decimal("NaN"), Decimal("1E+999999"), circle):
        assert not [*iter_decimal_variants(item)]


def test_decimal_variants_rescale_each_column_as_a_whole():
    short, long = Decimal("1.5"), Decimal("1.500000000")
    for item, expected in [
        ([short, short], [[long, long]]),
        ((short, short), [(long, long), (short, long), (long, short)]),
        ({"a": short, "b": Decimal("Inf")}, [{"a": long, "b": Decimal("Inf")}]),
        ([long, Decimal("0.123456780")], [[Decimal("1.50000000"), Decimal("0.12345678")]]),
        (Decimal("1.0123456789"), [Decimal("1.012345678900000000")]),
        (Decimal("100.000000000"), [Decimal(f"{100:.{places}f}") for places in range(9)]),
        (Decimal(2**63), [Decimal(f"{2**63}.000000000"), 2**63]),
        (Decimal(2**64), [Decimal(f"{2**64}.000000000")]),
        (Decimal("1E77"), []),
        ([short, "text", 1], [[long, "text", 1]]),
        (Decimal(f"{2**63}.5"), [Decimal(f"{2**63}.500000000")]),
    ]:
        assert repr([*iter_decimal_variants(item)]) == repr(expected)
    nested = short
    for depth in range(DEPTH_MAX + 2):
        assert len([*iter_decimal_variants(nested)]) == (depth <= DEPTH_MAX)
        nested = [nested]
