/* Encoding of Decimals as pickle items (pickles.h).
 *
 * The item is what pickle would write without its memo: the class name, followed by a call with the number's string
 * form. It starts with DATE_OPCODE, like a date. Equal Decimals can have different items, so they cannot be used as
 * keys that are compared as bytes.
 */

#ifndef MAP_REDUCE_DECIMALS_H
#define MAP_REDUCE_DECIMALS_H

#include "support.h"

#define DECIMAL_HEAD "cdecimal\nDecimal\n\x8c"
#define DECIMAL_HEAD_BYTES (sizeof DECIMAL_HEAD - 1)
#define DECIMAL_BYTES_MAX (DECIMAL_HEAD_BYTES + 3 + UINT8_MAX)

/* Return whether an item that starts with DATE_OPCODE is a Decimal. The first three bytes must be readable. */
static inline int
is_decimal_item(const char *item)
{
    return item[2] == 'e';
}

static inline size_t
bytes_of_decimal(const char *item)
{
    return DECIMAL_HEAD_BYTES + 3 + (unsigned char)item[DECIMAL_HEAD_BYTES];
}

/* Pickle a Decimal and advance ``*at``. Return 1 on success, 0 if the object is not an exact Decimal or is too long,
 * or -1 with an exception set. */
int put_decimal(char **at, PyObject *object);

/* Return whether a complete pickled Decimal starts at ``at``. */
int has_decimal(const char *at, const char *end);

/* Unpickle a Decimal. Return NULL with an exception set on failure. */
PyObject *value_of_decimal(const char *item);

#endif
