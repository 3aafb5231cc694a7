/* Converts common forms of CSV cells to their columns' types, with the same results as readers/csv/cell_types.py. */

#ifndef MAP_REDUCE_TYPED_CELLS_H
#define MAP_REDUCE_TYPED_CELLS_H

#include "cells.h"

/* Convert a string cell to its column's type in place, if the cell is in that type's most common format.
 *
 * ``type`` is the first letter of str, int, float, Decimal, bool or date, 't' for a datetime, or ' ' for no type.
 * ``mark`` is the decimal mark, or ' ' to accept only whole numbers. */
RowEnd read_typed(Cell *cell, char type, char mark);

/* Add read_cells() to the module. Return -1 with an exception set on failure. */
int add_typed_cell_functions(PyObject *module);

#endif
