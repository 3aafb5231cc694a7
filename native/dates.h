/* Dates, and datetimes without a time zone, as items (pickles.h).
 *
 * The item is what pickle would write without its memo: the name of the class, and a call of it with the 4 or 10
 * bytes in which Python stores the value. So equal dates have equal items.
 */

#ifndef MAP_REDUCE_DATES_H
#define MAP_REDUCE_DATES_H

#include "support.h"

/* The opcode with which such an item begins, and the length of the longest. */
#define DATE_OPCODE 'c'
#define DATE_BYTES_MAX 33

/* Find the classes. -1: an exception. */
int init_dates(void);

/* Whether the object is exactly a date, or a datetime without a time zone and a fold. */
int is_plain_date(PyObject *object);

/* Write the item of such an object, and return its end. */
char *put_date(char *at, PyObject *date);

/* Whether a complete item begins here. */
int has_date(const char *at, const char *end);

size_t bytes_of_date(const char *item);

/* NULL: an exception. */
PyObject *value_of_date(const char *item);

/* Create the value of a valid "2026-12-31", or of "2026-12-31 23:59:00" if ``has_clock``. NULL: an exception. */
PyObject *parse_iso_date(const char *text, int has_clock);

#endif
