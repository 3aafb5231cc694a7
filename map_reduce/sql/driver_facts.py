"""Tables of the parameters that drivers accept, and of the values that they return.

A kind is the name of a value's type, as in ``Summary.kinds``. A database type is listed only if all
supported drivers return values of that kind for it.
"""

from __future__ import annotations

AWARE = " with a time zone"

ACCEPTED_NUMPY_KINDS = {"psycopg": "biuf", "pg8000": "biufM", "pymysql": "iufM"}
"""The values of ``dtype.kind`` that a driver accepts. Converting them could select other rows.

psycopg sends a number as the type of the same width. The other two drivers send a string.
"""

_POSTGRESQL_TYPE_IDS = {
    "bool": (16,),
    "bytes": (17,),
    "int": (20, 21, 23, 26),
    "float": (700, 701),
    "Decimal": (1700,),
    "str": (18, 19, 25, 1042, 1043),
    "date": (1082,),
    "time": (1083,),
    "datetime": (1114,),
    "datetime" + AWARE: (1184,),
    "timedelta": (1186,),
    "UUID": (2950,),
    "JSON": (114, 3802),
    # These are the arrays of the types above.
    "list": (
        *(199, 1000, 1001, 1005, 1007, 1009, 1014, 1015, 1016, 1021, 1022),
        *(1115, 1182, 1183, 1185, 1187, 1231, 2951, 3807),
    ),
}

POSTGRESQL_KINDS = {number: kind for kind, ids in _POSTGRESQL_TYPE_IDS.items() for number in ids}

_MYSQL_TYPE_IDS = {
    "int": (1, 2, 3, 8, 9, 13),
    "float": (4, 5),
    "Decimal": (0, 246),
    "date": (10,),
    "datetime": (7, 12),
    "timedelta": (11,),
    "str": (15, 245, 249, 250, 251, 252, 253, 254),
}

MYSQL_KINDS = {number: kind for kind, ids in _MYSQL_TYPE_IDS.items() for number in ids}

MYSQL_JSON = 245
MYSQL_BINARY_CHARSET = 63
"""With this character set, any string type other than JSON has bytes as values."""

SQLITE_KINDS = {
    "INT": "int",
    "CHAR": "str",
    "CLOB": "str",
    "TEXT": "str",
    "BLOB": "",
    "REAL": "float",
    "FLOA": "float",
    "DOUB": "float",
}
"""The first of these words that occurs in a declared type decides how SQLite converts values.

Other types, such as DATE and NUMERIC, hold both numbers and strings. BLOB can stand for no type.
"""
