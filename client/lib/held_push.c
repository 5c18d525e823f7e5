#include "lib/held_push.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "fold/table_check.h"
#include "lib/held_layout.h"
#include "lib/push.h"
#include "lib/spec.h"
#include "lib/spread_push.h"
#include "link/report.h"

/* What one share gets of one tensor. */
struct portion {
    const void *data;
    uint64_t length; /* the elements of a slice, or the number of rows */
};

/* What is needed while the requests are made. */
struct division {
    const struct spread_layout *layout;
    const gf_push_args *args;
    struct portion *portions; /* tensor by tensor, and in each share by share */
    uint8_t *room;            /* the unused rest of the copies */
};

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
}

static bool is_of_table(const struct spread_layout *layout, const gf_tensor *tensor)
{
    return layout->model.nodes[tensor->node].rows > 0;
}

/* -- Checks -- */

static gf_code check_shapes(const struct tape *model, const gf_push_args *args, gf_error *error)
{
    struct contribution *list = calloc(args->n_tensors + 1, sizeof *list);
    if (list == nullptr)
        return refuse_for_memory(error);
    for (size_t i = 0; i < args->n_tensors; i++) {
        const gf_tensor *t = &args->tensors[i];
        list[i] = (struct contribution){t->node, (int)t->dtype, t->shape, t->ndim};
    }
    struct error why;
    size_t n_ids;
    const size_t n_good = tables_decide_list(model, list, args->n_tensors, &n_ids, &why);
    free(list);
    return n_good == args->n_tensors
               ? GF_OK
               : spread_refuse_tensor(model, args, args->tensors[n_good].node, &why, error);
}

static enum code check_values(const struct spread_layout *layout, const gf_tensor *tensor,
                              struct error *why)
{
    const uint64_t elements = tensor_elements(tensor);
    if (tensor->data == nullptr && elements > 0)
        return error_set(why, CODE_INVALID_ARGUMENT, "node %" PRIu64 ": no data", tensor->node);
    if (tensor->dtype == GF_I64) /* weights are floats, so these are ids */
        return held_check_ids(layout, tensor->node, tensor->data, elements, why);
    return spread_scan_tensor(tensor, elements, true, nullptr, why);
}

static gf_code check_push(const struct spread_layout *layout, const gf_push_args *args,
                          gf_error *error)
{
    if (args->round != GF_OPEN_ROUND)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot push to round %" PRIu64 " of job '%.200s': its weights are spread, "
                      "so each server has rounds of its own. Name no round (round=None)",
                      args->round, args->job);
    for (const gf_rate *rate = args->rates; rate != args->rates + args->n_rates; rate++)
        if (rate->node != GF_JOB_OPTIMIZER && rate->node >= layout->model.size)
            return report(error, GF_UNKNOWN_NODE, "push: a rate names the unknown node %" PRIu64,
                          rate->node);
    const gf_code code = check_shapes(&layout->model, args, error);
    struct error why;
    for (size_t i = 0; i < args->n_tensors && code == GF_OK; i++)
        if (check_values(layout, &args->tensors[i], &why) != CODE_OK)
            return spread_refuse_tensor(&layout->model, args, args->tensors[i].node, &why, error);
    return code;
}

/* -- Dividing -- */

/* A row also needs a byte for its share. */
static uint64_t bytes_to_copy(const struct spread_layout *layout, const gf_push_args *args)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < args->n_tensors; i++) {
        const gf_tensor *tensor = &args->tensors[i];
        if (is_of_table(layout, tensor) || spread_needs_copy(args, tensor))
            bytes += gf_dtype_bytes(tensor->dtype, tensor_elements(tensor));
        if (tensor->dtype == GF_I64)
            bytes += tensor->shape[0];
    }
    return bytes;
}

/* Returns at least so many bytes, or NULL. */
static struct copies *take_copies(gf_client *client, size_t bytes)
{
    struct copies *copies = atomic_exchange(&client->kept_copies, nullptr);
    if (copies != nullptr && copies->bytes >= bytes)
        return copies;
    free(copies);
    copies = malloc(sizeof *copies + bytes);
    if (copies != nullptr)
        copies->bytes = bytes;
    return copies;
}

void held_push_keep_copies(gf_client *client, struct copies *copies)
{
    if (copies != nullptr)
        free(atomic_exchange(&client->kept_copies, copies));
}

/* The tensor with this index has the ids, and the next one their rows. */
static void divide_rows(struct division *division, size_t index)
{
    const struct spread_layout *layout = division->layout;
    const gf_tensor *ids = &division->args->tensors[index], *rows = ids + 1;
    const uint64_t n = ids->shape[0];
    const uint64_t row_bytes = gf_dtype_bytes(rows->dtype, layout->model.nodes[ids->node].width);
    struct portion *portions = &division->portions[index * layout->n_shares];
    uint8_t *owners = division->room, *next_id[SERVERS_MAX], *next_row[SERVERS_MAX];
    uint64_t counts[SERVERS_MAX] = {};
    held_route(layout, ids->data, n, owners, counts);
    division->room += n;
    for (uint32_t share = 0; share < layout->n_shares; share++) {
        next_id[share] = division->room;
        next_row[share] = next_id[share] + counts[share] * sizeof(int64_t);
        division->room = next_row[share] + counts[share] * row_bytes;
        portions[share] = (struct portion){next_id[share], counts[share]};
        portions[layout->n_shares + share] = (struct portion){next_row[share], counts[share]};
    }
    for (uint64_t i = 0; i < n; i++) {
        uint64_t id;
        memcpy(&id, (const uint8_t *)ids->data + i * sizeof id, sizeof id);
        id = held_row_id(layout, ids->node, id);
        next_id[owners[i]] = mempcpy(next_id[owners[i]], &id, sizeof id);
        if (row_bytes > 0)
            next_row[owners[i]] = mempcpy(next_row[owners[i]],
                                          (const uint8_t *)rows->data + i * row_bytes, row_bytes);
    }
}

static void divide_tensors(struct division *division)
{
    const struct spread_layout *layout = division->layout;
    const gf_push_args *args = division->args;
    for (size_t i = 0; i < args->n_tensors; i++) {
        const gf_tensor *tensor = &args->tensors[i];
        if (is_of_table(layout, tensor)) {
            divide_rows(division, i++);
            continue;
        }
        for (uint32_t share = 0; share < layout->n_shares; share++) {
            const struct cut cut = held_slice(layout, tensor->node, share);
            division->portions[i * layout->n_shares + share] = (struct portion){
                spread_slice_data(&layout->model, args, tensor, cut, &division->room),
                cut.elements};
        }
    }
}

/* shapes: room for one more dimension than each tensor has. */
static void list_tensors(const struct division *division, uint32_t share, gf_tensor *tensors,
                         uint64_t *shapes)
{
    for (size_t i = 0; i < division->args->n_tensors; i++) {
        const gf_tensor *whole = &division->args->tensors[i];
        const struct portion *portion = &division->portions[i * division->layout->n_shares + share];
        const size_t ndim = is_of_table(division->layout, whole) ? whole->ndim : 1;
        tensors[i] = (gf_tensor){whole->node, whole->dtype, shapes, ndim, portion->data};
        *shapes++ = portion->length;
        for (size_t d = 1; d < ndim; d++)
            *shapes++ = whole->shape[d];
    }
}

gf_code held_push_new(gf_client *client, const struct spread_job *job, const gf_push_args *args,
                      struct request *requests[static SERVERS_MAX], struct copies **copies,
                      gf_error *error)
{
    const struct spread_layout *layout = &job->layout;
    const size_t n = args->n_tensors;
    size_t n_dimensions = 0;
    gf_code code = push_check(args, &n_dimensions, error);
    if (code == GF_OK)
        code = check_push(layout, args, error);
    if (code != GF_OK)
        return code;
    *copies = take_copies(client, bytes_to_copy(layout, args));
    struct division division = {layout, args,
                                calloc(n * layout->n_shares + 1, sizeof(struct portion)), nullptr};
    gf_tensor *tensors = malloc(n * sizeof *tensors + (n_dimensions + n + 1) * sizeof(uint64_t));
    if (*copies == nullptr || division.portions == nullptr || tensors == nullptr) {
        free(division.portions);
        free(tensors);
        return refuse_for_memory(error);
    }
    division.room = (*copies)->data;
    divide_tensors(&division);
    const struct push_options options = {.is_of_program = true, .is_for_share = true};
    for (uint32_t share = 0; share < layout->n_shares && code == GF_OK; share++) {
        const gf_part part = spread_part(share);
        gf_push_args own = *args;
        list_tensors(&division, share, tensors, (void *)(tensors + n));
        own.tensors = tensors;
        own.part = &part;
        own.job_id = job->ids[share];
        own.copy = true; /* so the push does not look for the tensors in shared memory */
        code = push_request_new(client, &own, options, &requests[share], error);
    }
    if (code == GF_OK)
        push_join_shares(requests, layout->n_shares);
    free(division.portions);
    free(tensors);
    return code;
}
