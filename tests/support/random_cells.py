"""Random cell generators for tables: one function per type, which takes a ``random.Random``."""

from datetime import date, timedelta
from decimal import Decimal

DRAWS = {
    int: lambda chance: chance.choice([-3, 0, 1, 2, 9, 10, 100]),
    str: lambda chance: chance.choice(["a", "b", "B", "é", "c, d", 'e "f"']),
    Decimal: lambda chance: Decimal(chance.randint(-999, 99_999)).scaleb(-2),
    date: lambda chance: date(2025, 12, 30) + timedelta(chance.randrange(4)),
    float: lambda chance: chance.randint(-400, 400) / 8,
}
