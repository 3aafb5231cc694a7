/* Decimals as items (pickles.h).
 *
 * The item is what pickle would write without its memo: the name of the class, and a call of it with the number's
 * text. It begins with the opcode of dates. Equal Decimals can have different items, so they are no plain keys.
 */

#ifndef MAP_REDUCE_DECIMALS_H
#define MAP_REDUCE_DECIMALS_H

#include "support.h"

#define DECIMAL_HEAD "cdecimal\nDecimal\n\x8c"
#define DECIMAL_HEAD_BYTES (sizeof DECIMAL_HEAD - 1)
#define DECIMAL_BYTES_MAX (DECIMAL_HEAD_BYTES + 3 + UINT8_MAX)

/* Whether an item with the opcode of dates is a Decimal. This reads three bytes. */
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

/* Write the item of an object, and advance. 1: done; 0: it is not exactly a Decimal, or too long; -1: an exception. */
int put_decimal(char **at, PyObject *object);

/* Whether a complete item begins here. */
int has_decimal(const char *at, const char *end);

/* NULL: an exception. */
PyObject *value_of_decimal(const char *item);

#endif
