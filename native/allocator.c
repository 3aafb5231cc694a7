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
    Py_ssize_t most = PyLong_AsSsize_t(bytes_max);
    if (most == -1 && PyErr_Occurred()) {
        return NULL;
    }
#ifdef __GLIBC__
    /* glibc rejects an mmap threshold above 32 MiB. */
    mallopt(M_MMAP_THRESHOLD, (int)(most < 32 << 20 ? most : 32 << 20));
    mallopt(M_TRIM_THRESHOLD, (int)(most < INT_MAX ? most : INT_MAX));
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
