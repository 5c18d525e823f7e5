/* What people see of an elastic job: its loss, and the workers that have claimed micro-batches. */
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "admin/http.h"
#include "base/claim.h"

enum {
    CLAIMS_READ_MAX = 1024 /* more claims would keep the core's mutex for too long */
};

bool part_has_microbatches(const struct part *part)
{
    return part->elastic && !part->internal;
}

/* Returns the round's loss, which is the last node, or NAN if there is none. The node is checked,
 * because any client can create an elastic part whose last node is no float64 scalar. */
static double round_loss(const struct round *round)
{
    double loss = NAN;
    if (round == NULL || round->results == NULL || round->part->tape.size == 0)
        return loss;
    const size_t last = round->part->tape.size - 1;
    const struct node *node = &round->part->tape.nodes[last];
    if (node->dtype == DTYPE_F64 && node->ndim == 0 &&
        round->results->nodes[last].contributions > 0)
        memcpy(&loss, round->results->data + node->offset, sizeof loss);
    return loss;
}

void elastic_write_loss(struct text *out, const struct round *closed)
{
    text_key(out, "loss");
    text_real(out, round_loss(closed));
}

/* By worker, and then from old to new. */
static int compare_claims(const void *left, const void *right)
{
    const struct claim *a = left, *b = right;
    const int by_name = strcmp(a->name, b->name);
    if (by_name != 0)
        return by_name;
    if (a->worker != b->worker)
        return a->worker < b->worker ? -1 : 1;
    if (a->began_ms != b->began_ms)
        return a->began_ms < b->began_ms ? -1 : 1;
    return (a->expected_ms > b->expected_ms) - (a->expected_ms < b->expected_ms);
}

void elastic_write_workers(struct text *out, const struct part *part)
{
    const struct part *keys = job_find_part(part->job, CLAIMS_PART);
    const size_t n_keys = keys == NULL ? 0 : MIN(keys->key_table.n_values, CLAIMS_READ_MAX);
    struct claim *claims = malloc((n_keys + 1) * sizeof *claims);
    size_t n = 0;
    if (claims == NULL) {
        out->failed = true;
        return;
    }
    for (size_t i = 0; i < n_keys; i++) {
        const struct key_value *value = keys->key_table.values[i];
        n += claim_read(value->data, value->bytes, &claims[n]);
    }
    qsort(claims, n, sizeof *claims, compare_claims);
    text_add(out, ",\"workers\":[");
    for (size_t i = 0, first = 0; i < n; i++) {
        if (i + 1 < n && claims[i + 1].worker == claims[i].worker)
            continue;
        text_add(out, first == 0 ? "{\"name\":" : ",{\"name\":");
        text_json(out, claims[i].name);
        text_number(out, "microbatches", i + 1 - first);
        text_number(out, "microbatch_ms", claims[i].expected_ms);
        text_add(out, "}");
        first = i + 1;
    }
    text_add(out, "]");
    free(claims);
}
