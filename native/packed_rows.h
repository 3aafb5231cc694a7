/* Loads the pickle of a single row with dates or Decimals (execution/shuffle/packing.py).
 *
 * The pickle module spends most of its time for such a row on its own setup, and on importing the classes. This code
 * creates and shares the same objects, and passes any other pickle to that module.
 */

#ifndef MAP_REDUCE_PACKED_ROWS_H
#define MAP_REDUCE_PACKED_ROWS_H

#include "support.h"

/* Add load_row() to the module. Return -1 with an exception set on failure. */
int add_packed_row_functions(PyObject *module);

#endif
