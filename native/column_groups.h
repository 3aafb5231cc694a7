/* The ColumnGroups type, which groups cells by key. See column_groups.c. */

#ifndef MAP_REDUCE_COLUMN_GROUPS_H
#define MAP_REDUCE_COLUMN_GROUPS_H

#include "cells.h"

/* Add the ColumnGroups type to the module. Return -1 with an exception set on failure. */
int add_column_groups_type(PyObject *module);

#endif
