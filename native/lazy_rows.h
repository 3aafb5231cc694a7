/* Rows that are converted to dicts only on access, so that discarding a row is cheap.
 *
 * map_reduce/util/native_columns.py documents the sequence and its iterator. The columns are sequences, so an Arrow
 * cell becomes a Python object only when its row needs it (arrow_values.h).
 */

#ifndef MAP_REDUCE_LAZY_ROWS_H
#define MAP_REDUCE_LAZY_ROWS_H

#include "support.h"

/* Add the LazyRows and RowIterator types to the module. Return -1 with an exception set on failure. */
int add_lazy_rows_types(PyObject *module);

#endif
