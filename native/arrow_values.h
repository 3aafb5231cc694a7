/* A sequence view of an Arrow array, which creates each Python value from the buffers on access.
 *
 * readers/tables/plain_columns.py supplies the array's description. All offsets are checked against the buffer
 * sizes. Small caches reuse the objects for repeated dates, decimals and short strings.
 */

#ifndef MAP_REDUCE_ARROW_VALUES_H
#define MAP_REDUCE_ARROW_VALUES_H

#include "support.h"

/* Add arrow_values() and its result type to the module. Return -1 with an exception set on failure. */
int add_arrow_values(PyObject *module);

#endif
