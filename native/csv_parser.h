/* Makes dicts or lists of the plain rows of CSV (csv_cells.h).
 *
 * It stops before any other row: one that is not plain, has a wrong number of cells, repeats the header, or cannot be
 * decoded. readers/csv/rows.py has the rules and messages for those. A column whose name is None is only checked.
 */

#ifndef MAP_REDUCE_CSV_PARSER_H
#define MAP_REDUCE_CSV_PARSER_H

#include "support.h"

/* Add the type CsvParser to the module. -1: an exception. */
int add_csv_parser_type(PyObject *module);

#endif
