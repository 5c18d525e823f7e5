/* Push, pull, or both: the blocking and the asynchronous functions. */
#include <string.h>

#include "lib/held_op.h"
#include "lib/lent_ranges.h"
#include "lib/op.h"
#include "lib/own_pushes.h"
#include "lib/pull.h"
#include "lib/push.h"
#include "lib/spread_op.h"
#include "link/report.h"

enum {
    LONG_TIMEOUT_MS = 1000 /* far longer than the server delays a push's reply */
};

/* How an operation is started. */
struct transfer_mode {
    bool viewable;   /* the caller can take a view */
    bool background; /* the caller does not wait at once */
    bool by_name;    /* the handle neither uses nor learns the id of the job */
    bool is_chunk;   /* the tensors are a chunk of a collective */
    bool is_paired;  /* see transfer_is_paired() */
};

/* Sets *id to the one that the handle knows, unless the caller has given one. */
static gf_code transfer_identify(gf_client *client, const char *job, const gf_part *part,
                                 uint64_t *id, gf_error *error)
{
    uint64_t known = 0;
    const gf_code code =
        job == NULL ? GF_OK
                    : known_jobs_id(client, client_job_address(client, job, part), &known, error);
    if (*id == 0)
        *id = known;
    return code;
}

/* Copies the tensors to a spare if that is faster than the socket, or else if the caller asks. */
static gf_code transfer_copy(struct gf_op *op, const gf_push_args *args, struct transfer_mode mode,
                             gf_error *error)
{
    const uint64_t bytes = push_bytes_to_share(op->push);
    if (bytes >= SHARED_BYTES_MIN && !mode.is_chunk)
        op->spare = spare_take(op->client, bytes, client_timeout_ms(op->client, args->timeout_ms),
                               !mode.background);
    if (op->spare != NULL)
        push_copy_to(op->push, op->spare->buffer);
    else if (args->copy)
        return push_keep_copy(op->push, error);
    return GF_OK;
}

static bool texts_are_equal(const char *a, const char *b)
{
    return strcmp(a != NULL ? a : "", b != NULL ? b : "") == 0;
}

/* Does the caller wait for the sums of the round of its push, and has the push time for that? */
static bool transfer_is_paired(gf_client *client, const gf_push_args *push,
                               const gf_pull_args *pull)
{
    return push->round == pull->round && push->round != GF_OPEN_ROUND && !pull->no_wait &&
           texts_are_equal(push->job, pull->job) &&
           texts_are_equal(part_text(push->part), part_text(pull->part)) &&
           client_timeout_ms(client, push->timeout_ms) >= LONG_TIMEOUT_MS;
}

static gf_code transfer_add_push(struct gf_op *op, gf_push_args *args, struct transfer_mode mode,
                                 gf_error *error)
{
    gf_code code = GF_OK;
    if (!mode.by_name)
        code = transfer_identify(op->client, args->job, args->part, &args->job_id, error);
    if (code != GF_OK)
        return code;
    const struct push_options options = {.learns_id = !mode.by_name && args->job_id == 0,
                                         .is_paired = mode.is_paired,
                                         .is_of_program = !mode.by_name};
    code = push_request_new(op->client, args, options, &op->push, error);
    if (code == GF_OK)
        code = transfer_copy(op, args, mode, error);
    return code;
}

static gf_code transfer_add_pull(struct gf_op *op, gf_pull_args *args, struct transfer_mode mode,
                                 gf_error *error)
{
    gf_code code = GF_OK;
    if (!mode.by_name)
        code = transfer_identify(op->client, args->job, args->part, &args->job_id, error);
    if (code != GF_OK)
        return code;
    const struct pull_options options = {.learns_id = !mode.by_name && args->job_id == 0,
                                         .is_paired = mode.is_paired,
                                         .is_chunk = mode.is_chunk};
    return pull_request_new(op->client, args, options, &op->pull, error);
}

static gf_code transfer_add_requests(struct gf_op *op, gf_push_args *push, gf_pull_args *pull,
                                     struct transfer_mode mode, gf_error *error)
{
    gf_code code = GF_OK;
    op->watcher = mode.by_name ? NULL : &own_pushes_watcher;
    mode.is_paired = push != NULL && pull != NULL && transfer_is_paired(op->client, push, pull);
    if (push != NULL)
        code = transfer_add_push(op, push, mode, error);
    if (pull != NULL && code == GF_OK)
        code = transfer_add_pull(op, pull, mode, error);
    return code;
}

/* Sets *job to a reference, or to NULL if the handle knows no spread job of this name. */
static gf_code transfer_find_spread(gf_client *client, const gf_push_args *push,
                                    const gf_pull_args *pull, struct spread_job **job,
                                    gf_error *error)
{
    struct spread_job *pushed = push ? known_jobs_spread(client, push->job, push->part) : NULL;
    struct spread_job *pulled = pull ? known_jobs_spread(client, pull->job, pull->part) : NULL;
    *job = push != NULL ? pushed : pulled;
    if (push == NULL || pull == NULL)
        return GF_OK;
    spread_job_release(pulled);
    if (pushed == pulled)
        return GF_OK;
    spread_job_release(pushed);
    return report(
        error, GF_INVALID_ARGUMENT,
        "cannot push to one job and pull from another in one call: one of them is spread");
}

/* Submits a push, a pull or both. *op is set on success only. */
static gf_code transfer_submit(gf_client *client, const gf_push_args *push,
                               const gf_pull_args *pull, struct transfer_mode mode, gf_op **op,
                               gf_error *error)
{
    gf_push_args push_args;
    gf_pull_args pull_args;
    gf_code code = GF_OK;
    if (push != NULL)
        code = args_read(&push_args, sizeof push_args, push, "gf_push_args", error);
    if (pull != NULL && code == GF_OK)
        code = args_read(&pull_args, sizeof pull_args, pull, "gf_pull_args", error);
    push = push != NULL ? &push_args : NULL;
    pull = pull != NULL ? &pull_args : NULL;
    if (code == GF_OK && pull != NULL && pull->view && !mode.viewable)
        code = report(error, GF_INVALID_ARGUMENT, "pull: a view needs a gf_pull_result");
    struct spread_job *spread = NULL;
    if (code == GF_OK && atomic_load(&client->known_jobs.has_spread) && !mode.by_name)
        code = transfer_find_spread(client, push, pull, &spread, error);
    if (code != GF_OK)
        return code;
    struct gf_op *made = op_new(client);
    if (made == NULL) {
        spread_job_release(spread);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
    }
    if (spread != NULL && spread->layout.held != nullptr)
        code = held_op_init(made, spread, push, pull, error);
    else if (spread != NULL)
        code = spread_op_init(made, spread, push, pull, error);
    else
        code = transfer_add_requests(made, push != NULL ? &push_args : NULL,
                                     pull != NULL ? &pull_args : NULL, mode, error);
    if (code == GF_OK && push != NULL && !mode.by_name)
        code = lent_ranges_claim(client, push, mode.background && !push->copy, &made->lent, error);
    return op_submit_or_free(made, code, mode.background, op, error);
}

gf_code transfer_start(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                       gf_op **op, gf_error *error)
{
    const struct transfer_mode mode = {.by_name = true, .is_chunk = true};
    return transfer_submit(client, push, pull, mode, op, error);
}

/* A share has refused a request of a handle that did not know the job, which it now does. */
static bool transfer_discovers_spread(gf_client *client, const gf_op *op)
{
    struct request *request = op->push != NULL ? op->push : op->pull;
    if (request == NULL || request->outcome.code != GF_INVALID_ARGUMENT)
        return false;
    const struct job_address address =
        op->push != NULL ? push_address(request) : pull_address(request);
    return texts_are_equal(address.part, NULL) && job_discover_spread(client, address.job);
}

static gf_code transfer_run(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                            gf_push_result *pushed, gf_pull_result *pulled, gf_error *error)
{
    struct gf_op *op = NULL;
    const struct transfer_mode mode = {.viewable = pulled != NULL};
    gf_code code = transfer_submit(client, push, pull, mode, &op, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    if (code != GF_OK && op != NULL && transfer_discovers_spread(client, op)) {
        gf_op_free(op);
        op = NULL;
        code = transfer_submit(client, push, pull, mode, &op, error);
        if (code == GF_OK)
            code = gf_op_wait(op, error);
    }
    if (code == GF_OK && pushed != NULL)
        gf_op_push_result(op, pushed);
    if (code == GF_OK && pulled != NULL)
        gf_op_pull_result(op, pulled);
    gf_op_free(op);
    return code;
}

gf_code gf_push(gf_client *client, const gf_push_args *args, gf_push_result *result,
                gf_error *error)
{
    return transfer_run(client, args, NULL, result, NULL, error);
}

gf_code gf_pull(gf_client *client, const gf_pull_args *args, gf_pull_result *result,
                gf_error *error)
{
    return transfer_run(client, NULL, args, NULL, result, error);
}

gf_code gf_push_pull(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                     gf_push_result *pushed, gf_pull_result *pulled, gf_error *error)
{
    return transfer_run(client, push, pull, pushed, pulled, error);
}

static const struct transfer_mode asynchronous = {.viewable = true, .background = true};

gf_code gf_push_submit(gf_client *client, const gf_push_args *args, gf_op **op, gf_error *error)
{
    return transfer_submit(client, args, NULL, asynchronous, op, error);
}

gf_code gf_pull_submit(gf_client *client, const gf_pull_args *args, gf_op **op, gf_error *error)
{
    return transfer_submit(client, NULL, args, asynchronous, op, error);
}

gf_code gf_push_pull_submit(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                            gf_op **op, gf_error *error)
{
    return transfer_submit(client, push, pull, asynchronous, op, error);
}

bool gf_op_push_result(gf_op *op, gf_push_result *result)
{
    if (op->plan != NULL)
        return gf_op_test(op) && op->plan->push_result(op, result);
    if (op->push == NULL || !gf_op_test(op) || op->push->outcome.code != GF_OK)
        return false;
    push_result(op->push, result);
    return true;
}

bool gf_op_pull_result(gf_op *op, gf_pull_result *result)
{
    if (op->plan != NULL)
        return gf_op_test(op) && op->plan->pull_result(op, result);
    if (op->pull == NULL || !gf_op_test(op) || op->pull->outcome.code != GF_OK)
        return false;
    pull_take_result(op->pull, result);
    return true;
}
