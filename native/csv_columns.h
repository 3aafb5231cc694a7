/* Rearranges the columns of CSV rows without decoding their cells. */

#ifndef MAP_REDUCE_CSV_COLUMNS_H
#define MAP_REDUCE_CSV_COLUMNS_H

#include "support.h"

/* Add select_csv_cells() to the module. Return -1 with an exception set on failure. */
int add_csv_column_functions(PyObject *module);

#endif
