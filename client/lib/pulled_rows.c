#include "lib/pulled_rows.h"

#include <stdlib.h>
#include <string.h>

#include "link/report.h"

enum {
    PULLED_IDS_MAX = 500 * 1000 /* the server's limit; more would soon exceed that of a header */
};

gf_code pulled_rows_count(const gf_pull_args *args, size_t *n_ids, gf_error *error)
{
    if (args->rows == NULL)
        return report(error, GF_INVALID_ARGUMENT, "pull: rows is NULL");
    for (size_t i = 0; i < args->n_rows; i++) {
        const gf_rows *rows = &args->rows[i];
        if (rows->gradient >= args->n_gradients)
            return report(error, GF_INVALID_ARGUMENT,
                          "pull: rows[%zu].gradient is %zu, but must be an index of the %zu "
                          "gradients",
                          i, rows->gradient, args->n_gradients);
        if (rows->ids == NULL && rows->n > 0)
            return report(error, GF_INVALID_ARGUMENT, "pull: rows[%zu].ids is NULL", i);
        if (rows->n > PULLED_IDS_MAX - *n_ids)
            return report(error, GF_TOO_LARGE,
                          "cannot pull more than %d ids at once. Divide them among several pulls, "
                          "or pull the whole table",
                          PULLED_IDS_MAX);
        *n_ids += rows->n;
    }
    return GF_OK;
}

static int compare_row_ids(const void *first, const void *second)
{
    const Gradfold__V1__RowIds *a = first, *b = second;
    return (a->index > b->index) - (a->index < b->index);
}

gf_code pulled_rows_copy(const gf_pull_args *args, Gradfold__V1__RowIds ***rows, gf_error *error)
{
    const size_t n = args->n_rows;
    size_t n_ids = 0;
    const gf_code code = pulled_rows_count(args, &n_ids, error);
    if (code != GF_OK)
        return code;
    const size_t entry_bytes = sizeof(Gradfold__V1__RowIds *) + sizeof(Gradfold__V1__RowIds);
    void *block = malloc(n * entry_bytes + (n_ids + 1) * sizeof(int64_t));
    if (block == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu ids", n_ids);
    Gradfold__V1__RowIds **list = (Gradfold__V1__RowIds **)block;
    Gradfold__V1__RowIds *messages = (void *)(list + n);
    uint8_t *ids = (uint8_t *)(messages + n);
    for (size_t i = 0; i < n; i++) {
        const size_t bytes = args->rows[i].n * sizeof(int64_t);
        list[i] = &messages[i];
        gradfold__v1__row_ids__init(list[i]);
        SET(list[i], index, (uint32_t)args->rows[i].gradient);
        SET(list[i], ids, ((ProtobufCBinaryData){bytes, ids}));
        if (bytes > 0)
            memcpy(ids, args->rows[i].ids, bytes);
        ids += bytes;
    }
    qsort(messages, n, sizeof *messages, compare_row_ids);
    for (size_t i = 1; i < n; i++) {
        const uint32_t index = messages[i].index;
        if (index != messages[i - 1].index)
            continue;
        free(block);
        return report(
            error, GF_INVALID_ARGUMENT,
            "cannot pull rows of gradient %" PRIu32 " twice: set .gradient in each gf_rows", index);
    }
    *rows = list;
    return GF_OK;
}
