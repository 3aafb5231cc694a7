/* Converts a column of plain Python values to the buffers of an Arrow array.
 *
 * The types and buffers are those that pyarrow.array() would produce. Any column for which that is uncertain is left
 * to pyarrow.
 */

#ifndef MAP_REDUCE_ARROW_BUFFERS_H
#define MAP_REDUCE_ARROW_BUFFERS_H

#include "support.h"

/* Add to_arrow_buffers() and to_flat_columns() to the module. Return -1 with an exception set on failure. */
int add_arrow_buffers(PyObject *module);

#endif
