"""A CSV file that is not UTF-8 is read in its code page, or causes an error."""

import gzip

import pytest
from direct_reading import format_of, parse_values, raises

from map_reduce import Csv
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputEncodingError
from map_reduce.testing.input_records import read_records

GUESSED = format_of("csv", guesses_encoding=True)

CZECH = "Jiří Dvořák|Kateřina Černá|Tomáš Procházka|Zdeněk Růžička|Přemysl Veselý"
RUSSIAN = "Иван Петров|Мария Смирнова|Сергей Кузнецов"


def to_csv(names):
    return "name,n\n" + "".join(f"{name},1\n" for name in names.split("|"))


@pytest.mark.parametrize(
    ("names", "encoding"),
    [
        ("Köln|Zürich|São Paulo", "cp1252"),
        ("£5|20 °C|12 €|it\u2019s \u2013 “new”", "cp1252"),
        ("Íñigo Muñoz|Óscar Peña|Andrés Cárdenas|Jesús Marín", "cp1252"),
        ("Niccolò Cantù|Mosè Calò|Totò Lanzà", "cp1252"),
        (CZECH, "cp1250"),
        (RUSSIAN, "cp1251"),
        ("Ayşe Yılmaz|Çağrı Doğan|Işıl Aydın", "cp1254"),
        ("さとう はなこ|東京の会社です|すずき たろう", "cp932"),
        ("台灣的公司|這是一個問題|我們的學生", "cp950"),
    ],
)
def test_code_page_is_recognised(names, encoding):
    rows = parse_values(to_csv(names).encode(encoding), GUESSED)
    assert [row["name"] for row in rows] == names.split("|")


@pytest.mark.parametrize(
    ("names", "encoding"),
    [("Łódź", "cp1250"), ("Tromsø", "cp1252"), (RUSSIAN, "koi8-r"), ("Köln|Müller", "cp850")],
)
def test_unclear_or_other_encoding_is_an_error_that_names_the_argument(names, encoding):
    data = to_csv(names).encode(encoding)
    with raises("encoding=", kind=InputEncodingError):
        parse_values(data, GUESSED)
    assert parse_values(data, format_of("csv", encoding))[0]["name"] == names.split("|")[0]


def test_utf_8_after_a_guessed_code_page_is_an_error():
    data = to_csv(RUSSIAN).encode("cp1251") + "Москва,1\n".encode()
    with raises("mixes two encodings", kind=InputEncodingError):
        parse_values(data, GUESSED)


def test_all_splits_get_the_code_page_of_the_last_lines(tmp_path):
    filler = ("x" * 999 + ",0\n") * 4000
    data = to_csv(CZECH).replace("name,n\n", "name,n\n" + filler).encode("cp1250")
    (path := tmp_path / "a.csv").write_bytes(data)
    splits = plan_file_splits(describe_input(Csv(path)), 2).splits
    assert len(splits) > 1
    assert {split.format.encoding for split in splits} == {"cp1250"}
    assert [*read_records(Csv(path))][-1].value["name"] == "Přemysl Veselý"
    # Only the start of a compressed file can be sampled.
    path.write_bytes(gzip.compress(data))
    with pytest.raises(InputEncodingError, match="encoding="):
        [*read_records(Csv(path))]
