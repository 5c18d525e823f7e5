#include "lib/lent_ranges.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/shape.h"
#include "lib/buffer.h"
#include "link/report.h"

static struct lent_range range_of(const gf_tensor *tensor)
{
    uint64_t elements = 0, bytes = 0;
    const bool has_size =
        dtype_valid((int)tensor->dtype) &&
        shape_size((enum dtype)tensor->dtype, tensor->shape, tensor->ndim, &elements, &bytes);
    const uintptr_t begin = (uintptr_t)tensor->data;
    return (struct lent_range){begin, has_size ? begin + bytes : begin};
}

static gf_code check_not_lent(gf_client *client, const gf_push_args *args, gf_error *error)
{
    for (size_t i = 0; i < args->n_tensors && client->lent_ranges != NULL; i++) {
        const struct lent_range range = range_of(&args->tensors[i]);
        if (range.begin < range.end &&
            tfind(&range, &client->lent_ranges, lent_ranges_compare) != NULL)
            return report(error, GF_INVALID_ARGUMENT,
                          "cannot push node %" PRIu64 ": an asynchronous push of the same bytes of "
                          "a buffer is still in flight, and sums whatever they contain now. Wait "
                          "for each push before you change its buffer, or use one buffer for each",
                          args->tensors[i].node);
    }
    return GF_OK;
}

/* Adjacent tensors become one range. */
static void list_ranges(gf_client *client, const gf_push_args *args, struct lent_ranges *lent)
{
    gf_buffer *buffer = NULL;
    for (size_t i = 0; i < args->n_tensors; i++) {
        const struct lent_range range = range_of(&args->tensors[i]);
        uint64_t offset;
        if (range.begin == range.end)
            continue;
        buffer = buffer_of(client, buffer, args->tensors[i].data, range.end - range.begin, &offset);
        if (buffer == NULL)
            continue;
        if (lent->n > 0 && lent->ranges[lent->n - 1].end == range.begin)
            lent->ranges[lent->n - 1].end = range.end;
        else
            lent->ranges[lent->n++] = range;
    }
}

/* A push may have the same bytes twice. Only the first of those ranges stays in the list. */
static bool insert_ranges(gf_client *client, struct lent_ranges *lent)
{
    const size_t n = lent->n;
    lent->n = 0;
    for (size_t i = 0; i < n; i++) {
        struct lent_range *range = &lent->ranges[lent->n];
        *range = lent->ranges[i];
        void *const *node = tsearch(range, &client->lent_ranges, lent_ranges_compare);
        if (node == NULL)
            return false;
        if (*node == range)
            lent->n++;
    }
    return true;
}

static gf_code lend(gf_client *client, const gf_push_args *args, struct lent_ranges **lent,
                    gf_error *error)
{
    *lent = calloc(1, sizeof **lent + args->n_tensors * sizeof(struct lent_range));
    if (*lent == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    list_ranges(client, args, *lent);
    if (!insert_ranges(client, *lent))
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    return GF_OK;
}

gf_code lent_ranges_claim(gf_client *client, const gf_push_args *args, bool lends,
                          struct lent_ranges **lent, gf_error *error)
{
    if (atomic_load(&client->n_buffers) == 0)
        return GF_OK;
    pthread_mutex_lock(&client->lock);
    gf_code code = check_not_lent(client, args, error);
    if (code == GF_OK && lends)
        code = lend(client, args, lent, error);
    pthread_mutex_unlock(&client->lock);
    return code;
}
