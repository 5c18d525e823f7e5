#include "lib/held_creation.h"

#include <inttypes.h>
#include <string.h>

#include "lib/all_addresses.h"
#include "lib/call.h"
#include "lib/held_initial.h"
#include "lib/held_layout.h"
#include "lib/shares.h"
#include "lib/spec.h"
#include "link/report.h"

constexpr unsigned ATTEMPTS_MAX = 20;
constexpr uint32_t ABANDON_MS = 2000;

struct creation {
    struct loading loading; /* of share 0 */
    struct spread_layout layout;
    struct held_initial initial;
    struct shares_survey survey;
    uint64_t own_ids[SERVERS_MAX]; /* the shares that this attempt has made; 0: none */
};

/* One CreateJob. id: as in struct share_creation. The caller frees *job, also after an error. */
static gf_code ask_for_share(const struct creation *creation, uint32_t number, uint64_t id,
                             gf_job **job, uint64_t *loaded_bytes, gf_error *error)
{
    const gf_job_args *args = creation->loading.args;
    const struct share_creation share = {.args = args,
                                         .layout = &creation->layout,
                                         .servers_hash = creation->survey.servers_hash,
                                         .number = number,
                                         .id = id,
                                         .stored_rows = creation->initial.stored_rows +
                                                        number * args->n_nodes};
    gf_op *op = nullptr;
    gf_job_free(*job);
    *job = nullptr;
    gf_code code = share_create_start(creation->loading.client, &share, &op, error);
    if (code == GF_OK)
        code = job_await_creation(op, job, loaded_bytes, error);
    gf_op_free(op);
    return code;
}

/* Joins an existing share, and waits until its weights are stored. A loader must not be silent
 * meanwhile, or the server of share 0 would give that share to another creator. */
static gf_code await_share(const struct creation *creation, uint32_t number, uint64_t id,
                           bool is_loader, gf_error *error)
{
    struct loading loading = {.client = creation->loading.client, .args = creation->loading.args};
    gf_job *job = nullptr;
    uint64_t loaded_bytes = 0;
    gf_code code = ask_for_share(creation, number, id, &job, &loaded_bytes, error);
    while (code == GF_OK && job->is_loading) {
        code = initial_wait(&loading, job, loaded_bytes, error);
        if (code == GF_OK && is_loader)
            code = held_initial_report(&creation->initial, 0, creation->own_ids[0], false, error);
        if (code == GF_OK)
            code = ask_for_share(creation, number, id, &job, &loaded_bytes, error);
    }
    gf_job_free(job);
    return code;
}

/* Without an admin's token, a client can only abandon a share: one that is loading, or one that
 * still has version 0. cleans_up: the creation has failed, so wait briefly and ignore interrupts. */
static gf_code delete_share(const struct creation *creation, uint32_t number, uint64_t id,
                            bool abandons, bool cleans_up, gf_error *error)
{
    gf_client *client = creation->loading.client;
    const char *name = creation->loading.args->name;
    struct link *link = spread_link(client, name, number);
    Gradfold__V1__DeleteJob delete = GRADFOLD__V1__DELETE_JOB__INIT;
    delete.job = (char *)(uintptr_t)name;
    SET(&delete, abandon, abandons);
    SET(&delete, servers, creation->layout.n_shares);
    Gradfold__V1__Request *message = REQUEST(delete_job, DELETE_JOB, &delete);
    SET(message, job_id, id);
    gf_op *op = nullptr;
    const uint32_t timeout_ms = cleans_up ? ABANDON_MS : creation->loading.args->timeout_ms;
    gf_code code = call_submit(client, link, message, timeout_ms, &op, error);
    if (code == GF_OK)
        code = cleans_up ? op_wait_uninterrupted(op) : gf_op_wait(op, error);
    gf_op_free(op);
    if (code == GF_DEADLINE_EXCEEDED) /* the end of the connection deletes a loading share, too */
        call_disconnect(client, link);
    return code == GF_NOT_FOUND ? GF_OK : code;
}

/* The survey is older than the own share 0, so its ids cannot be those of a later loader.
 * GF_STALE_ROUND: the share of another loader is in the way. */
static gf_code make_share(struct creation *creation, uint32_t number, gf_error *error)
{
    gf_job *job = nullptr;
    uint64_t loaded_bytes;
    gf_code code = GF_OK;
    if (creation->survey.ids[number] != 0)
        code = delete_share(creation, number, creation->survey.ids[number],
                            creation->loading.args->initial_version == 0, false, error);
    if (code == GF_OK)
        code = ask_for_share(creation, number, 0, &job, &loaded_bytes, error);
    if (code == GF_OK && job->created)
        creation->own_ids[number] = job->id;
    else if (code == GF_OK || code == GF_ALREADY_EXISTS)
        code = report(error, GF_STALE_ROUND, "another creator has made share %" PRIu32, number);
    gf_job_free(job);
    return code;
}

/* Does all but end the loading of share 0. After a failure, it deletes what it has made. */
static gf_code load_shares(struct creation *creation, gf_error *error)
{
    const uint32_t n = creation->layout.n_shares;
    const uint64_t *ids = creation->own_ids;
    gf_code code = GF_OK;
    uint32_t n_ended = 1;
    for (uint32_t i = 1; i < n && code == GF_OK; i++)
        code = make_share(creation, i, error);
    if (code == GF_OK)
        code = held_initial_send(&creation->initial, ids, error);
    for (; n_ended < n && code == GF_OK; n_ended += code == GF_OK)
        code = held_initial_report(&creation->initial, n_ended, ids[n_ended], true, error);
    for (uint32_t i = 1; i < n && code == GF_OK; i++)
        code = await_share(creation, i, ids[i], true, error);
    const bool is_import = creation->loading.args->initial_version > 0;
    for (uint32_t i = n; code != GF_OK && i-- > 0;)
        if (ids[i] != 0)
            delete_share(creation, i, ids[i], !is_import || i == 0 || i >= n_ended, true, nullptr);
    return code;
}

/* After GF_OK, the caller asks for share 0 again. */
static gf_code load_job(struct creation *creation, uint64_t first_id, gf_error *error)
{
    struct loading *loading = &creation->loading;
    memset(creation->own_ids, 0, sizeof creation->own_ids);
    loading->own_id = creation->own_ids[0] = first_id;
    gf_code code = load_shares(creation, error);
    if (code == GF_OK &&
        (code = held_initial_report(&creation->initial, 0, first_id, true, error)) != GF_OK)
        call_disconnect(loading->client, spread_link(loading->client, loading->args->name, 0));
    const bool is_share_lost = code == GF_NOT_FOUND || code == GF_STALE_ROUND;
    if (is_share_lost && ++loading->attempts < ATTEMPTS_MAX)
        return GF_OK;
    return shares_name_job(is_share_lost ? GF_UNAVAILABLE : code, "load", loading->args->name,
                           error);
}

/* Ends when share 0 has its weights, with a survey of all shares. */
static gf_code create_shares(struct creation *creation, gf_error *error)
{
    struct loading *loading = &creation->loading;
    gf_job *first = nullptr;
    uint64_t loaded_bytes = 0;
    gf_code code = shares_survey(loading->client, loading->args, &creation->survey, error);
    for (bool is_whole = false; code == GF_OK && !is_whole;) {
        code = ask_for_share(creation, 0, 0, &first, &loaded_bytes, error);
        is_whole = code == GF_OK && !first->is_loading;
        if (code == GF_OK && !is_whole)
            code = first->created ? load_job(creation, first->id, error)
                                  : initial_wait(loading, first, loaded_bytes, error);
        if (code == GF_OK)
            code = shares_survey(loading->client, loading->args, &creation->survey, error);
    }
    gf_job_free(first);
    return code;
}

static gf_code prepare(struct creation *creation, gf_error *error)
{
    const struct loading *loading = &creation->loading;
    const gf_job_args *args = loading->args;
    struct spec_message checked;
    gf_code code = spec_message_init(&checked, args, error);
    spec_message_free(&checked);
    if (code == GF_OK && (code = initial_check(loading, error)) != GF_OK)
        return code;
    if (code == GF_OK)
        code = shares_check_rules(args, error);
    if (code == GF_OK)
        code = held_layout_init(&creation->layout, args->nodes, args->n_nodes, args->optimizer,
                                (uint32_t)loading->client->n_links, error);
    if (code == GF_OK)
        code = client_check_names(loading->client, args->timeout_ms, error);
    if (code == GF_OK)
        code = held_initial_init(&creation->initial, loading, &creation->layout, error);
    return shares_name_job(code, "create", args->name, error);
}

gf_code held_create(gf_client *client, const gf_job_args *args, const gf_initial_reader *reader,
                    gf_job **job, gf_error *error)
{
    struct creation creation = {.loading = {.client = client, .args = args, .reader = reader}};
    gf_code code = prepare(&creation, error);
    if (code == GF_OK)
        code = create_shares(&creation, error);
    for (uint32_t i = 1; i < creation.layout.n_shares && code == GF_OK; i++)
        if (creation.survey.ids[i] != 0) /* else the job was just deleted */
            code = await_share(&creation, i, creation.survey.ids[i], false, error);
    if (code == GF_OK)
        code = shares_describe(client, args->name, args->timeout_ms, job, error);
    if (code == GF_OK) {
        (*job)->created = (*job)->id == creation.loading.own_id;
        (*job)->n_nodes = 0;
    }
    held_initial_free(&creation.initial);
    spread_layout_free(&creation.layout);
    return code;
}
