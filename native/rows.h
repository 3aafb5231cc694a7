/* Rows as dicts, for the readers of tables.
 *
 * All rows of a table have the same keys. Copying a dict that has them, and replacing its values, is faster than
 * filling an empty dict: the copy is made in one piece, and never grows.
 */

#ifndef MAP_REDUCE_ROWS_H
#define MAP_REDUCE_ROWS_H

#include "support.h"

/* A dict with the names in a tuple as its keys. NULL: an exception. */
PyObject *new_row_template(PyObject *names);

/* A copy of that dict, with one of ``values`` for each name. NULL: an exception. */
PyObject *new_row(PyObject *template, PyObject *names, PyObject *const *values);

/* Add rows_of() and are_scalars() to the module. -1: an exception. */
int add_row_functions(PyObject *module);

#endif
