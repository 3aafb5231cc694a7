/* Makes the Python values of an array of Arrow, straight from its buffers.
 *
 * readers/tables/plain_columns.py describes the array. All positions are checked against the sizes of the buffers.
 * Dates, decimals and short texts that repeat are made once, as far as a small cache finds them.
 */

#ifndef MAP_REDUCE_ARROW_VALUES_H
#define MAP_REDUCE_ARROW_VALUES_H

#include "support.h"

/* Return a list of the values, or None if one of them is not plain. */
PyObject *arrow_values(PyObject *module, PyObject *args);

#endif
