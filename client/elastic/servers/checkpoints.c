#include "elastic/servers/checkpoints.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "elastic/servers/server_list.h"
#include "link/report.h"

enum {
    BLOBS_IN_FLIGHT = 64, /* of a load, and of a save from a device */
    LOAD_TRIES = 3, /* a lost connection can invalidate one load, so only so many are a warning */
    PUT_WAIT_MS = 1000, /* a claim waits so long while another worker saves */
    BLOB_BYTES_MAX = 1 << 30
};

static const gf_part checkpoint_part = {.name = CHECKPOINT_PART};

static Gradfold__V1__Blob blob_message(const struct blob_name *name)
{
    Gradfold__V1__Blob blob = GRADFOLD__V1__BLOB__INIT;
    SET(&blob, hash, name->hash);
    SET(&blob, check, name->check);
    SET(&blob, bytes, (uint32_t)name->bytes);
    return blob;
}

/* -- Finding blobs by their names ------------------------------------------------------------- */

struct place {
    struct blob_name name;
    size_t index; /* of the blob in its state */
};

/* Ascending by name, and then by index. */
struct places {
    struct place *list;
    size_t n;
};

static int compare_places(const void *left, const void *right)
{
    const struct place *a = left, *b = right;
    const int order = memcmp(&a->name, &b->name, sizeof a->name);
    return order != 0 ? order : (a->index > b->index) - (a->index < b->index);
}

/* False: there is no memory. */
static bool places_init(struct places *places, const struct packed_state *state)
{
    *places = (struct places){malloc((state->n_blobs + 1) * sizeof *places->list), state->n_blobs};
    if (places->list == NULL)
        return false;
    for (size_t i = 0; i < places->n; i++)
        places->list[i] = (struct place){state->blobs[i], i};
    qsort(places->list, places->n, sizeof *places->list, compare_places);
    return true;
}

/* The first place of the blob. NULL: it has none. */
static const struct place *places_find(const struct places *places, const struct blob_name *name)
{
    size_t low = 0, high = places->n;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (memcmp(&places->list[middle].name, name, sizeof *name) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    const struct place *found = &places->list[low];
    return low < places->n && memcmp(&found->name, name, sizeof *name) == 0 ? found : NULL;
}

/* -- Saving ------------------------------------------------------------------------------------ */

/* Free *op after every code. */
static gf_code list_blobs(struct loop_job *job, uint64_t step, const struct packed_state *state,
                          gf_op **op, gf_error *error)
{
    Gradfold__V1__Save save = GRADFOLD__V1__SAVE__INIT;
    Gradfold__V1__Blob *blobs = malloc(state->n_blobs * sizeof *blobs);
    gf_code code = GF_OK;
    save.job = job->name;
    SET(&save, step, step);
    SET(&save, hash, state->hash);
    if (state_witness_is_of(&job->witness, step, state->hash))
        save.witness = job->witness.text;
    save.n_blobs = state->n_blobs;
    save.blobs = malloc(state->n_blobs * sizeof *save.blobs);
    if (blobs == NULL || save.blobs == NULL)
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for the list of a checkpoint");
    for (size_t i = 0; code == GF_OK && i < state->n_blobs; i++) {
        blobs[i] = blob_message(&state->blobs[i]);
        save.blobs[i] = &blobs[i];
    }
    if (code == GF_OK)
        code = loop_call(job, job->control, REQUEST(save, SAVE, &save), op, error);
    free(save.blobs);
    free(blobs);
    return code;
}

struct blob_push {
    gf_op *op;  /* NULL: the push has ended, or has not begun */
    void *copy; /* of a blob that lies on a device; otherwise NULL */
};

static gf_code blob_push_submit(struct loop_job *job, const struct packed_state *state,
                                uint32_t index, struct blob_push *push, gf_error *error)
{
    if (index >= state->n_blobs)
        return report(error, GF_CLIENT_PROTOCOL, "the server asks for a blob that was not listed");
    const Gradfold__V1__Blob blob = blob_message(&state->blobs[index]);
    const void *data = state->places[index].data;
    if (data == NULL) {
        data = push->copy = malloc(blob.bytes);
        if (data == NULL)
            return report(error, GF_CLIENT_NO_MEMORY, "no memory for a blob of a checkpoint");
        const gf_code code = packed_state_copy_blob(state, index, push->copy, error);
        if (code != GF_OK)
            return code;
    }
    const uint64_t words = blob.bytes / sizeof(int32_t);
    const gf_push_args args = {.job = job->name,
                               .part = &checkpoint_part,
                               .job_id = job->id,
                               .tensors = &(gf_tensor){0, GF_I32, &words, 1, data},
                               .n_tensors = 1,
                               .timeout_ms = loop_timeout_ms(job)};
    return call_push(job->client, &args, (struct push_options){.link = job->data, .blob = &blob},
                     &push->op, error);
}

static void blob_push_free(struct blob_push *push)
{
    gf_op_free(push->op);
    free(push->copy);
    *push = (struct blob_push){0};
}

/* Pushes are submitted without waiting, so that many of them share each sync of the server's disk.
 * Only those that hold a copy are limited, or the copies would add up to the device's whole state. */
static gf_code push_missing(struct loop_job *job, const struct packed_state *state,
                            const Gradfold__V1__SaveResult *result, gf_error *error)
{
    struct blob_push *pushes = calloc(result->n_missing + 1, sizeof *pushes);
    gf_code code = GF_OK;
    if (pushes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the pushes of a checkpoint");
    for (size_t i = 0; i < result->n_missing && code == GF_OK; i++) {
        struct blob_push *older = i >= BLOBS_IN_FLIGHT ? &pushes[i - BLOBS_IN_FLIGHT] : NULL;
        if (older != NULL && older->copy != NULL) {
            code = loop_wait(job, GF_OK, older->op, error);
            blob_push_free(older);
        }
        if (code == GF_OK)
            code = blob_push_submit(job, state, result->missing[i], &pushes[i], error);
    }
    for (size_t i = 0; i < result->n_missing && code == GF_OK; i++)
        if (pushes[i].op != NULL)
            code = loop_wait(job, GF_OK, pushes[i].op, error);
    for (size_t i = result->n_missing; i-- > 0;)
        blob_push_free(&pushes[i]);
    free(pushes);
    return code;
}

bool checkpoint_save(struct loop_job *job, uint64_t step, const struct packed_state *state)
{
    gf_op *op = NULL;
    gf_error error;
    gf_code code = list_blobs(job, step, state, &op, &error);
    if (code == GF_OK)
        code = push_missing(job, state, call_response(op)->save, &error);
    gf_op_free(op);
    const bool has_order_lapsed = code == GF_STALE_ROUND; /* no fault, so it needs no failover */
    if (code != GF_OK && !has_order_lapsed)
        return loop_fail_in_job(job, &error);
    return true;
}

bool checkpoint_put(struct loop_job *job, Gradfold__V1__Want want, const struct packed_state *state,
                    struct checkpoint_head *head)
{
    Gradfold__V1__Claim claim = GRADFOLD__V1__CLAIM__INIT;
    claim.job = job->name;
    SET(&claim, want, want);
    SET(&claim, step, head->position.step);
    SET(&claim, lineage, head->position.lineage);
    SET(&claim, state_hash, state->hash);
    SET(&claim, non_finite, state->non_finite);
    SET(&claim, finish, head->is_finish);
    SET(&claim, planned_steps, head->is_result && !head->is_finish ? claim.step : 0);
    SET(&claim, wait_ms, PUT_WAIT_MS);
    SET(&claim, presence_ms, servers_presence_ms(job->servers));
    for (uint64_t waited_ms = 0;;) {
        gf_op *op = NULL;
        gf_error error;
        if (loop_call(job, job->control, REQUEST(claim, CLAIM, &claim), &op, &error) != GF_OK) {
            gf_op_free(op);
            return loop_fail_in_job(job, &error);
        }
        const Gradfold__V1__Order order = call_response(op)->claim->order;
        *head = checkpoint_head_of(call_response(op)->claim->checkpoint);
        gf_op_free(op);
        waited_ms += order == ORDER(CONTINUE) ? PUT_WAIT_MS : 0;
        /* A copy that another worker uploads is left to that one. Otherwise a stalled server would
         * cost one timeout after the other, for each worker. */
        if (order == ORDER(DONE) || (want == WANT(COPY) && waited_ms >= job->servers->timeout_ms))
            return true;
        if (order == ORDER(SAVE)) {
            if (!checkpoint_save(job, claim.step, state))
                return false;
        }
    }
}

gf_code checkpoint_submit_witness(struct loop_job *job, struct link *link, gf_op **op)
{
    Gradfold__V1__Save save = GRADFOLD__V1__SAVE__INIT;
    Gradfold__V1__Request *request = REQUEST(save, SAVE, &save);
    save.job = job->name;
    save.witness = job->witness.text;
    SET(&save, step, job->witness.step);
    SET(&save, hash, job->witness.hash);
    SET(request, job_id, job->id);
    return call_submit(job->client, link, request, job->servers->timeout_ms, op, NULL);
}

/* -- Loading ----------------------------------------------------------------------------------- */

struct blob_pull {
    gf_op *op; /* NULL: the entry is free */
    gf_gradient memory;
    const struct blob_name *name;
};

static gf_code blob_pull_submit(struct loop_job *job, struct blob_pull *pull,
                                const struct blob_name *name, uint8_t *to, gf_error *error)
{
    const Gradfold__V1__Blob blob = blob_message(name);
    *pull = (struct blob_pull){.memory = {.data = to, .bytes = name->bytes}, .name = name};
    const gf_pull_args args = {.job = job->name,
                               .part = &checkpoint_part,
                               .job_id = job->id,
                               .gradients = &pull->memory,
                               .n_gradients = 1,
                               .timeout_ms = loop_timeout_ms(job)};
    const struct pull_options options = {.link = job->data, .blob = &blob};
    return call_pull(job->client, &args, options, &pull->op, error);
}

/* code: the outcome of the load so far. After an error, the pull is only cancelled. */
static gf_code blob_pull_end(struct loop_job *job, struct blob_pull *pull, gf_code code,
                             gf_error *error)
{
    if (pull->op == NULL)
        return code;
    if (code == GF_OK)
        code = loop_wait(job, GF_OK, pull->op, error);
    if (code == GF_OK) {
        const struct blob_name name = blob_name_of(pull->memory.data, pull->memory.bytes);
        if (memcmp(&name, pull->name, sizeof name) != 0)
            code = report(error, GF_CHECKSUM_MISMATCH, "the checkpoint of job '%s' is damaged",
                          job->name);
    }
    gf_op_free(pull->op);
    pull->op = NULL;
    return code;
}

/* Fills the first place of each blob. */
static gf_code fetch_blobs(struct loop_job *job, const struct packed_state *to,
                           const struct places *wanted, const struct packed_state *own,
                           const struct places *own_places, gf_error *error)
{
    struct blob_pull pulls[BLOBS_IN_FLIGHT] = {0};
    uint8_t *at = to->data;
    gf_code code = GF_OK;
    size_t n_pulls = 0;
    for (size_t i = 0; i < to->n_blobs && code == GF_OK; at += to->blobs[i++].bytes) {
        const struct blob_name *name = &to->blobs[i];
        const struct place *known = places_find(own_places, name);
        if (places_find(wanted, name)->index != i) /* fill_blobs() copies a repeated blob */
            continue;
        if (known != NULL) {
            code = packed_state_copy_blob(own, known->index, at, error);
            continue;
        }
        struct blob_pull *pull = &pulls[n_pulls++ % BLOBS_IN_FLIGHT];
        code = blob_pull_end(job, pull, code, error);
        if (code == GF_OK)
            code = blob_pull_submit(job, pull, name, at, error);
    }
    for (size_t i = 0; i < BLOBS_IN_FLIGHT; i++)
        code = blob_pull_end(job, &pulls[(n_pulls + i) % BLOBS_IN_FLIGHT], code, error);
    return code;
}

static gf_code fill_blobs(struct loop_job *job, const struct packed_state *own,
                          struct packed_state *to, gf_error *error)
{
    struct places wanted = {0}, known = {0};
    const bool has_wanted = places_init(&wanted, to);
    const bool has_known = places_init(&known, own);
    gf_code code;
    if (has_wanted && has_known)
        code = fetch_blobs(job, to, &wanted, own, &known, error);
    else
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for a checkpoint");
    for (size_t i = 1; code == GF_OK && i < wanted.n; i++) {
        const struct place *place = &wanted.list[i];
        uint8_t *at = to->data + (to->places[place->index].data - to->data);
        if (memcmp(&place->name, &place[-1].name, sizeof place->name) == 0)
            code = packed_state_copy_blob(to, place[-1].index, at, error);
    }
    free(wanted.list);
    free(known.list);
    return code;
}

/* Replaces `to` by these blobs. */
static gf_code load_blobs(struct loop_job *job, const struct packed_state *own,
                          const struct blob_name *names, size_t n, struct packed_state *to,
                          gf_error *error)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < n; i++)
        bytes += names[i].bytes;
    const gf_code code = packed_state_reserve(to, bytes, n, error);
    if (code != GF_OK)
        return code;
    for (size_t i = 0; i < n; i++) {
        to->blobs[i] = names[i];
        to->places[i].data = i == 0 ? to->data : to->places[i - 1].data + names[i - 1].bytes;
    }
    return fill_blobs(job, own, to, error);
}

static gf_code load_whole(struct loop_job *job, const struct packed_state *own,
                          const struct blob_name *names, size_t n, struct loaded_checkpoint *to,
                          gf_error *error)
{
    const gf_code code = load_blobs(job, own, names, n, &to->packed, error);
    if (code != GF_OK)
        return code;
    return packed_state_parse(&to->packed, error);
}

/* The index tells which blobs the subtree needs. Only the index itself tells its length, so the
 * number of its blobs is doubled until it is whole. */
static gf_code load_subtree(struct loop_job *job, const struct packed_state *own,
                            const struct blob_name *names, size_t n, struct loaded_checkpoint *to,
                            gf_error *error)
{
    for (size_t n_first = 1;; n_first *= 2) {
        gf_code code = load_blobs(job, own, names, MIN(n_first, n), &to->index, error);
        if (code != GF_OK)
            return code;
        code = packed_state_reserve_subtree(&to->packed, names, n, &to->index, to->subtree, error);
        if (code == GF_OK)
            return fill_blobs(job, own, &to->packed, error);
        if (code != GF_MALFORMED || n_first >= n)
            return code;
    }
}

static gf_code load_listed(struct loop_job *job, const struct packed_state *own,
                           const Gradfold__V1__LoadResult *result, struct loaded_checkpoint *to,
                           gf_error *error)
{
    const size_t n = result->n_blobs;
    struct blob_name *names = calloc(n + 1, sizeof *names);
    gf_code code = GF_OK;
    if (names == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the list of a checkpoint");
    for (size_t i = 0; i < n && code == GF_OK; i++) {
        const Gradfold__V1__Blob *blob = result->blobs[i];
        names[i] = (struct blob_name){blob->hash, blob->check, blob->bytes};
        if (blob->bytes == 0 || blob->bytes > BLOB_BYTES_MAX)
            code =
                report(error, GF_MALFORMED, "cannot read the checkpoint: it has an unknown format");
    }
    if (code == GF_OK)
        code = to->subtree != NULL ? load_subtree(job, own, names, n, to, error)
                                   : load_whole(job, own, names, n, to, error);
    free(names);
    return code;
}

/* Free *op after every code. */
static gf_code ask_for_newest(struct loop_job *job, bool without_blobs, gf_op **op, gf_error *error)
{
    Gradfold__V1__Load load = GRADFOLD__V1__LOAD__INIT;
    load.job = job->name;
    SET(&load, without_blobs, without_blobs);
    return loop_call(job, job->data, REQUEST(load, LOAD, &load), op, error);
}

/* GF_STALE_ROUND: the server has dropped the blobs meanwhile. */
static gf_code load_once(struct loop_job *job, const struct packed_state *own,
                         struct loaded_checkpoint *to, gf_error *error)
{
    gf_op *op = NULL;
    gf_code code = ask_for_newest(job, false, &op, error);
    if (code == GF_OK) {
        const Gradfold__V1__LoadResult *result = call_response(op)->load;
        to->head = checkpoint_head_of(result->checkpoint);
        to->steps_done = result->means;
        state_witness_set(&to->witness, to->head.position.step, to->head.hash, result->witness);
        if (to->head.exists)
            code = load_listed(job, own, result, to, error);
    }
    gf_op_free(op);
    if (code == GF_OK && to->head.exists && to->packed.hash != to->head.hash)
        code =
            report(error, GF_CHECKSUM_MISMATCH, "the checkpoint of job '%s' is damaged", job->name);
    return code;
}

static gf_code load_newest(struct loop_job *job, const struct packed_state *own,
                           struct loaded_checkpoint *to, gf_error *error)
{
    gf_op *op = NULL;
    gf_code code = load_once(job, own, to, error);
    for (unsigned tries = 1; code == GF_STALE_ROUND; tries++) {
        if (tries == LOAD_TRIES && job->waits_forever && loop_log_once(job, TOPIC_BEHIND))
            loop_log(job, true,
                     "this worker cannot catch up: the checkpoint was replaced %u times while it "
                     "loaded it. Give the server more memory",
                     tries);
        code = load_once(job, own, to, error);
    }
    if (code == GF_OK && to->head.exists) /* lets the server drop the blobs */
        code = ask_for_newest(job, true, &op, error);
    gf_op_free(op);
    return code;
}

bool checkpoint_load(struct loop_job *job, const struct packed_state *own,
                     struct loaded_checkpoint *to)
{
    gf_error error;
    job->servers->awaits_pulls = true;
    const gf_code code = load_newest(job, own, to, &error);
    job->servers->awaits_pulls = false;
    if (code != GF_OK)
        return loop_fail_in_job(job, &error);
    return true;
}

bool checkpoint_ask_for_witness(struct loop_job *job, uint64_t step, uint64_t hash,
                                struct checkpoint_head *head, bool *is_due)
{
    gf_op *op = NULL;
    gf_error error;
    if (ask_for_newest(job, true, &op, &error) != GF_OK) {
        gf_op_free(op);
        return loop_fail_in_job(job, &error);
    }
    const Gradfold__V1__LoadResult *result = call_response(op)->load;
    *head = checkpoint_head_of(result->checkpoint);
    *is_due = result->is_witness_due;
    if (head->exists && head->position.step == step && head->hash == hash)
        state_witness_set(&job->witness, step, hash, result->witness);
    gf_op_free(op);
    return true;
}
