/* The Python type Table, which adds Python pairs to a hash table (table.h), and pickles and merges its contents. */

#ifndef MAP_REDUCE_TABLE_TYPE_H
#define MAP_REDUCE_TABLE_TYPE_H

#include "table.h"

/* Add the Table type to the module. Return -1 with an exception set on failure. */
int add_table_type(PyObject *module);

#endif
