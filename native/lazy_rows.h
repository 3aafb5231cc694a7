/* Rows that become dicts only when they are taken, so that a row which is dropped costs little.
 *
 * map_reduce/util/native_columns.py describes the sequence and its iterator. Their columns are sequences, so a
 * cell of Arrow becomes an object only when its row needs it (arrow_values.h).
 */

#ifndef MAP_REDUCE_LAZY_ROWS_H
#define MAP_REDUCE_LAZY_ROWS_H

#include "support.h"

/* Add the types LazyRows and RowIterator to the module. -1: an exception. */
int add_lazy_rows_types(PyObject *module);

#endif
