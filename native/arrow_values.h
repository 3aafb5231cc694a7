/* An array of Arrow as a sequence, which makes a Python value from the buffers whenever one is taken.
 *
 * readers/tables/plain_columns.py describes the array. All positions are checked against the sizes of the buffers.
 * Dates, decimals and short texts that repeat are made once, as far as a small cache finds them.
 */

#ifndef MAP_REDUCE_ARROW_VALUES_H
#define MAP_REDUCE_ARROW_VALUES_H

#include "support.h"

/* Add the function arrow_values and its type to the module. -1: an exception. */
int add_arrow_values(PyObject *module);

#endif
