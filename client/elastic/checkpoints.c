#include "elastic/checkpoints.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "link/report.h"

enum {
    PULLS_IN_FLIGHT = 64,
    LOAD_TRIES = 3, /* a lost connection can invalidate one load, so only so many are a warning */
    RESEED_WAIT_MS = 200, /* so often, a worker that recovers the job sees refusals */
    BLOB_BYTES_MAX = 1 << 30
};

static const gf_part checkpoint_part = {.name = CHECKPOINT_PART};

struct checkpoint_head checkpoint_head_of(const Gradfold__V1__CheckpointHead *message)
{
    return message == NULL
               ? (struct checkpoint_head){.exists = false}
               : (struct checkpoint_head){true, message->step, message->hash, message->finish};
}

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
    uint8_t *data; /* NULL: unknown */
};

/* Ascending by name, and then by `data`. */
struct places {
    struct place *list;
    size_t n;
};

static int compare_places(const void *left, const void *right)
{
    const struct place *a = left, *b = right;
    const int order = memcmp(&a->name, &b->name, sizeof a->name);
    return order != 0 ? order : (a->data > b->data) - (a->data < b->data);
}

/* data: where the blobs lie, one after the other; NULL: unknown. False: there is no memory. */
static bool places_init(struct places *places, const struct blob_name *names, size_t n,
                        uint8_t *data)
{
    *places = (struct places){malloc((n + 1) * sizeof *places->list), n};
    for (size_t i = 0; places->list != NULL && i < n; i++) {
        places->list[i] = (struct place){names[i], data};
        data = data != NULL ? data + names[i].bytes : NULL;
    }
    if (places->list != NULL)
        qsort(places->list, n, sizeof *places->list, compare_places);
    return places->list != NULL;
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

uint64_t checkpoint_common_bytes(const struct packed_state *state, const struct blob_name *names,
                                 size_t n)
{
    struct places places;
    uint64_t bytes = 0;
    const bool has_memory = places_init(&places, names, n, NULL);
    for (size_t i = 0; has_memory && i < state->n_blobs; i++)
        bytes += places_find(&places, &state->blobs[i]) != NULL ? state->blobs[i].bytes : 0;
    free(places.list);
    return bytes;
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
    save.n_blobs = state->n_blobs;
    save.blobs = malloc(state->n_blobs * sizeof *save.blobs);
    if (blobs == NULL || save.blobs == NULL)
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for the list of a checkpoint");
    for (size_t i = 0; code == GF_OK && i < state->n_blobs; i++)
        *(save.blobs[i] = &blobs[i]) = blob_message(&state->blobs[i]);
    if (code == GF_OK)
        code = loop_call(job, job->control, REQUEST(save, SAVE, &save), op, error);
    free(save.blobs);
    free(blobs);
    return code;
}

/* The server lists the missing blobs in their order. */
static bool push_missing(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                         const struct packed_state *state, const Gradfold__V1__SaveResult *result)
{
    const uint8_t *data = state->data;
    size_t k = 0;
    for (size_t i = 0; i < state->n_blobs; data += state->blobs[i++].bytes) {
        if (k == result->n_missing || result->missing[k] != i)
            continue;
        const Gradfold__V1__Blob blob = blob_message(&state->blobs[i]);
        const uint64_t words = blob.bytes / sizeof(int32_t);
        const gf_push_args push = {.part = &checkpoint_part,
                                   .job_id = job->id,
                                   .tensors = &(gf_tensor){0, GF_I32, &words, 1, data},
                                   .n_tensors = 1};
        const struct push_options options = {.link = job->data, .blob = &blob};
        if (!upload_push(job, uploads, upload, COORDINATOR, push, options, blob.bytes))
            return false;
        k++;
    }
    call_send_now(job->client);
    return k == result->n_missing ||
           loop_fail(job, GF_CLIENT_PROTOCOL, "the server asks for blobs that were not listed");
}

bool checkpoint_save(struct loop_job *job, struct uploads *uploads, uint64_t step,
                     const struct packed_state *state, bool *is_listed)
{
    gf_op *op = NULL;
    gf_error error;
    const gf_code code = list_blobs(job, step, state, &op, &error);
    *is_listed |= code == GF_OK;
    const bool is_ok = code == GF_OK
                           ? push_missing(job, uploads, uploads_begin_checkpoint(uploads, step),
                                          state, call_response(op)->save)
                           : code == GF_STALE_ROUND || loop_fail_in_job(job, &error);
    gf_op_free(op);
    return is_ok;
}

static bool claim_reseed(struct loop_job *job, struct uploads *uploads, Gradfold__V1__Claim *claim,
                         Gradfold__V1__Order *order)
{
    uint32_t servers[SERVERS_MAX];
    gf_op *op = NULL;
    gf_error error;
    if (!uploads_collect(job, uploads, false))
        return false;
    claim->servers = servers;
    claim->n_servers = placement_usable(job, servers);
    SET(claim, sending_ms, uploads_sending_ms(uploads));
    SET(claim, backlog_ms, uploads_backlog_ms(uploads));
    const gf_code code = loop_call(job, job->control, REQUEST(claim, CLAIM, claim), &op, &error);
    claim->servers = NULL;
    if (code == GF_OK)
        *order = call_response(op)->claim->order;
    gf_op_free(op);
    return code == GF_OK || loop_fail_in_job(job, &error);
}

bool checkpoint_reseed(struct loop_job *job, struct uploads *uploads, struct reseed reseed,
                       const struct packed_state *state)
{
    Gradfold__V1__Claim claim = GRADFOLD__V1__CLAIM__INIT;
    Gradfold__V1__Order order = GRADFOLD__V1__ORDER__ORDER_CONTINUE;
    bool is_ok = true, is_listed = false;
    claim.job = job->name;
    SET(&claim, step, reseed.step);
    SET(&claim, want, GRADFOLD__V1__WANT__WANT_CHECKPOINT);
    SET(&claim, wait_ms, RESEED_WAIT_MS);
    SET(&claim, state_hash, state->hash);
    SET(&claim, non_finite, state->non_finite);
    SET(&claim, run, reseed.run);
    SET(&claim, replaces, reseed.replaces);
    SET(&claim, planned_steps, reseed.planned_steps);
    SET(&claim, finish, reseed.is_finish);
    while (is_ok && order != GRADFOLD__V1__ORDER__ORDER_DONE)
        is_ok = claim_reseed(job, uploads, &claim, &order) &&
                (order != GRADFOLD__V1__ORDER__ORDER_SAVE ||
                 checkpoint_save(job, uploads, reseed.step, state, &is_listed));
    uploads_cancel_checkpoint(uploads);
    return is_ok;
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
    if (pull->op != NULL && code == GF_OK &&
        (code = loop_wait(job, GF_OK, pull->op, error)) == GF_OK) {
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
                           const struct places *wanted, const struct places *own, gf_error *error)
{
    struct blob_pull pulls[PULLS_IN_FLIGHT] = {0};
    uint8_t *at = to->data;
    gf_code code = GF_OK;
    size_t n_pulls = 0;
    for (size_t i = 0; i < to->n_blobs && code == GF_OK; at += to->blobs[i++].bytes) {
        const struct blob_name *name = &to->blobs[i];
        const struct place *known = places_find(own, name);
        if (places_find(wanted, name)->data != at)
            continue;
        if (known != NULL) {
            memcpy(at, known->data, name->bytes);
            continue;
        }
        struct blob_pull *pull = &pulls[n_pulls++ % PULLS_IN_FLIGHT];
        if ((code = blob_pull_end(job, pull, code, error)) == GF_OK)
            code = blob_pull_submit(job, pull, name, at, error);
    }
    for (size_t i = 0; i < PULLS_IN_FLIGHT; i++)
        code = blob_pull_end(job, &pulls[(n_pulls + i) % PULLS_IN_FLIGHT], code, error);
    return code;
}

static gf_code fill_blobs(struct loop_job *job, const struct packed_state *own,
                          struct packed_state *to, gf_error *error)
{
    struct places wanted = {0}, known = {0};
    gf_code code = places_init(&wanted, to->blobs, to->n_blobs, to->data) &&
                           places_init(&known, own->blobs, own->n_blobs, own->data)
                       ? fetch_blobs(job, to, &wanted, &known, error)
                       : report(error, GF_CLIENT_NO_MEMORY, "no memory for a checkpoint");
    for (size_t i = 1; code == GF_OK && i < wanted.n; i++) {
        const struct place *place = &wanted.list[i];
        if (memcmp(&place->name, &place[-1].name, sizeof place->name) == 0)
            memcpy(place->data, place[-1].data, place->name.bytes);
    }
    free(wanted.list);
    free(known.list);
    return code;
}

static gf_code reserve_listed(const Gradfold__V1__LoadResult *result, struct packed_state *to,
                              gf_error *error)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < result->n_blobs; i++) {
        if (result->blobs[i]->bytes == 0 || result->blobs[i]->bytes > BLOB_BYTES_MAX)
            return report(error, GF_MALFORMED,
                          "cannot read the checkpoint: it has an unknown format");
        bytes += result->blobs[i]->bytes;
    }
    const gf_code code = packed_state_reserve(to, bytes, result->n_blobs, error);
    for (size_t i = 0; code == GF_OK && i < result->n_blobs; i++) {
        const Gradfold__V1__Blob *blob = result->blobs[i];
        to->blobs[i] = (struct blob_name){blob->hash, blob->check, blob->bytes};
    }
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
        to->run = job->id = result->job_id;
        to->head = checkpoint_head_of(result->checkpoint);
        to->steps_done = result->means;
        code = reserve_listed(result, &to->packed, error);
    }
    gf_op_free(op);
    if (code != GF_OK || !to->head.exists)
        return code;
    if ((code = fill_blobs(job, own, &to->packed, error)) == GF_OK)
        code = packed_state_parse(&to->packed, error);
    if (code == GF_OK && to->packed.hash != to->head.hash)
        code =
            report(error, GF_CHECKSUM_MISMATCH, "the checkpoint of job '%s' is damaged", job->name);
    return code;
}

static gf_code load_newest(struct loop_job *job, const struct packed_state *own,
                           struct loaded_checkpoint *to, gf_error *error)
{
    gf_op *op = NULL;
    gf_code code;
    for (unsigned tries = 1; (code = load_once(job, own, to, error)) == GF_STALE_ROUND; tries++)
        if (tries == LOAD_TRIES && job->waits_forever && loop_log_once(job, TOPIC_BEHIND))
            loop_log(job, true,
                     "this worker cannot catch up: the checkpoint was replaced %u times while it "
                     "loaded it. Raise checkpoint_every, or give the server more memory",
                     tries);
    if (code == GF_OK && to->head.exists) /* lets the server drop the blobs */
        code = ask_for_newest(job, true, &op, error);
    gf_op_free(op);
    return code;
}

bool checkpoint_load(struct loop_job *job, const struct packed_state *own,
                     struct loaded_checkpoint *to)
{
    gf_error error;
    return load_newest(job, own, to, &error) == GF_OK || loop_fail_in_job(job, &error);
}

gf_code checkpoint_ask_coordinator(struct loop_job *job, gf_op **op, gf_error *error)
{
    return ask_for_newest(job, true, op, error);
}

bool checkpoint_ask(struct loop_job *job, struct job_progress *progress)
{
    gf_op *op = NULL;
    gf_error error;
    const gf_code code = checkpoint_ask_coordinator(job, &op, &error);
    if (code == GF_OK) {
        const Gradfold__V1__LoadResult *result = call_response(op)->load;
        *progress = (struct job_progress){checkpoint_head_of(result->checkpoint), result->means,
                                          result->placement != NULL ? result->placement->id : 0};
    }
    gf_op_free(op);
    return code == GF_OK || loop_fail_in_job(job, &error);
}

/* -- For programs that are no workers ---------------------------------------------------------- */

struct owned_checkpoint {
    gf_checkpoint checkpoint; /* first */
    struct loaded_checkpoint loaded;
};

static void log_doubts(struct loop_job *job)
{
    const struct server_list *servers = job->servers;
    const struct server_view *coordinator = &servers->all[servers->coordinator];
    for (const struct server_view *s = servers->all; s < servers->all + servers->n; s++) {
        gf_error fault;
        server_fault(job, s, &fault);
        if (server_is_absent(s))
            loop_log(job, true, "a server that may have a newer checkpoint is missing: %s",
                     fault.message);
        else if (s->run != 0 && s->step == coordinator->step && s->hash != coordinator->hash)
            loop_log(job, true,
                     "%s and %s have different checkpoints of step %" PRIu64
                     ". That of the first is read",
                     coordinator->control->text, s->control->text, s->step);
    }
}

/* The job of a run that any server knows as deleted does not exist. */
static gf_code load_from_coordinator(struct loop_job *job, struct loaded_checkpoint *to,
                                     gf_error *error)
{
    if (!servers_open(job, job->client->n_links))
        return report_copy(error, &job->failure);
    job->servers->only_reads = true;
    if (!servers_choose_coordinator(job))
        return report_copy(error, &job->failure);
    if (job->servers->n > 1 && !servers_have_checkpoint(job))
        return report(error, GF_NOT_FOUND, "no server has a checkpoint of job '%s'", job->name);
    log_doubts(job);
    return load_newest(job, &(struct packed_state){0}, to, error);
}

gf_code gf_checkpoint_read(gf_client *client, const char *name, gf_checkpoint **checkpoint,
                           gf_error *error)
{
    struct loop_job job = {.client = client, .name = (char *)(uintptr_t)name};
    gf_error reason;
    if (name == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot read a checkpoint: job is NULL");
    struct owned_checkpoint *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a checkpoint");
    gf_code code = load_from_coordinator(&job, &made->loaded, &reason);
    servers_close(&job);
    /* A job that exists but is not elastic gets the message below. */
    if (job.id == 0 && (code == GF_NOT_FOUND || code == GF_INVALID_ARGUMENT))
        code = gf_job_describe(client, name, NULL, GF_DEFAULT_TIMEOUT, NULL, &reason);
    if (code == GF_OK && !made->loaded.head.exists)
        code = report(&reason, GF_NOT_FOUND, "job '%s' has no checkpoint of an elastic loop", name);
    if (code != GF_OK) {
        gf_checkpoint_free(&made->checkpoint);
        return report_copy(error, &reason);
    }
    made->checkpoint = (gf_checkpoint){made->loaded.head.step, made->loaded.packed.state};
    *checkpoint = &made->checkpoint;
    return report_ok(error);
}

void gf_checkpoint_free(gf_checkpoint *checkpoint)
{
    if (checkpoint != NULL)
        packed_state_free(&((struct owned_checkpoint *)checkpoint)->loaded.packed);
    free(checkpoint);
}
