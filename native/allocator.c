/* See allocator.h. */

#include "allocator.h"
#ifdef __GLIBC__
#include <malloc.h>
#endif

/* Make malloc retain freed memory for reuse. By default it returns each large block to the OS, which then has to
 * zero the next block page by page. */
static PyObject *
keep_freed(PyObject *Py_UNUSED(module), PyObject *bytes_max)
{
    Py_ssize_t limit = PyLong_AsSsize_t(bytes_max);
    if (limit == -1 && PyErr_Occurred()) {
        return NULL;
    }
#ifdef __GLIBC__
    /* glibc rejects an mmap threshold above 32 MiB. */
    mallopt(M_MMAP_THRESHOLD, (int)(limit < 32 << 20 ? limit : 32 << 20));
    mallopt(M_TRIM_THRESHOLD, (int)(limit < INT_MAX ? limit : INT_MAX));
#endif
    Py_RETURN_NONE;
}

static PyMethodDef functions[] = {
    {"keep_freed", keep_freed, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_allocator_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
