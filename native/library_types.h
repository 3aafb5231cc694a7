/* Recognizes common types of the standard library and NumPy, without importing their modules. */

#ifndef MAP_REDUCE_LIBRARY_TYPES_H
#define MAP_REDUCE_LIBRARY_TYPES_H

#include "support.h"

/* Return whether a key is a UUID, an enum member, a datetime, a timedelta, a Decimal or a NumPy scalar that is known to
 * equal itself and its copies. This never sets an exception. Hashing such a key can run Python code. */
int is_library_key(PyObject *key);

/* Return the result of a UUID's __getstate__(), without running Python code. Return NULL with an exception set on
 * failure, or without one if the caller must call the method. */
PyObject *get_uuid_state(PyObject *value);

#endif
