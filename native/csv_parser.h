/* Parses plain CSV rows (csv_cells.h) into dicts or lists.
 *
 * The parser stops before a row that is not plain, has the wrong number of cells, repeats the header, or cannot be
 * decoded. readers/csv/rows.py has the rules and error messages for such rows. A column whose name is None is
 * validated but omitted from the result.
 */

#ifndef MAP_REDUCE_CSV_PARSER_H
#define MAP_REDUCE_CSV_PARSER_H

#include "support.h"

/* Add the CsvParser type to the module. Return -1 with an exception set on failure. */
int add_csv_parser_type(PyObject *module);

#endif
