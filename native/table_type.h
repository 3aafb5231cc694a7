/* The Python type Table: it feeds a table (table.h) with Python's pairs, and pickles and merges its contents. */

#ifndef MAP_REDUCE_TABLE_TYPE_H
#define MAP_REDUCE_TABLE_TYPE_H

#include "table.h"

/* Add the type Table to the module. -1: an exception. */
int add_table_type(PyObject *module);

#endif
