#include "lib/shares.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "lib/all_addresses.h"
#include "lib/call.h"
#include "lib/held_layout.h"
#include "lib/spec.h"
#include "lib/spread_op.h"
#include "link/report.h"

enum {
    RETAIN_ROUNDS = 2, /* the default of the server */
    BRIEF_MS = 2000    /* for a request whose failure does not matter */
};

/* One request to each server, in the order of the shares. */
struct shares {
    gf_client *client;
    const char *name;
    uint32_t n;
    uint32_t timeout_ms;
    gf_op *ops[SERVERS_MAX];
    Gradfold__V1__JobStatus *status[SERVERS_MAX]; /* lie in `ops`; NULL: the share is missing */
    uint64_t initial_version;                     /* of a creator */
};

static struct shares shares_of(gf_client *client, const char *name, uint32_t timeout_ms)
{
    return (struct shares){
        .client = client, .name = name, .n = (uint32_t)client->n_links, .timeout_ms = timeout_ms};
}

static void shares_clear(struct shares *shares)
{
    for (uint32_t i = 0; i < shares->n; i++) {
        gf_op_free(shares->ops[i]);
        shares->ops[i] = NULL;
        shares->status[i] = NULL;
    }
}

static struct link *link_of(const struct shares *shares, uint32_t i)
{
    return spread_link(shares->client, shares->name, i);
}

static gf_code shares_ask(struct shares *shares, uint32_t i, Gradfold__V1__Request *message,
                          gf_error *error)
{
    return call_submit(shares->client, link_of(shares, i), message, shares->timeout_ms,
                       &shares->ops[i], error);
}

static gf_code keep_status(struct shares *shares, uint32_t i, Gradfold__V1__JobStatus *status,
                           gf_error *error)
{
    if (status == NULL || status->spec == NULL || status->n_rounds == 0)
        return report(error, GF_CLIENT_PROTOCOL, "the answer describes no job");
    shares->status[i] = status;
    return GF_OK;
}

static const Gradfold__V1__RoundStatus *open_round_of(const Gradfold__V1__JobStatus *status)
{
    return status->rounds[status->n_rounds - 1];
}

/* -- Looking at the servers -------------------------------------------------------------------- */

static gf_code shares_look(struct shares *shares, gf_error *error)
{
    Gradfold__V1__DescribeJob describe = GRADFOLD__V1__DESCRIBE_JOB__INIT;
    describe.job = (char *)(uintptr_t)shares->name;
    describe.part = (char *)(uintptr_t)spread_part(0).name;
    gf_code code = GF_OK;
    shares_clear(shares);
    for (uint32_t i = 0; i < shares->n && code == GF_OK; i++)
        code = shares_ask(shares, i, REQUEST(describe_job, DESCRIBE_JOB, &describe), error);
    for (uint32_t i = 0; i < shares->n && code == GF_OK; i++) {
        code = gf_op_wait(shares->ops[i], error);
        if (code == GF_OK)
            code = keep_status(shares, i, call_response(shares->ops[i])->describe_job->job, error);
        else if (code == GF_NOT_FOUND)
            code = report_ok(error);
    }
    return code;
}

/* A server keeps its id as long as its state directory. All servers have answered. */
static uint64_t servers_hash(const struct shares *shares)
{
    uint32_t ids[SERVERS_MAX];
    pthread_mutex_lock(&shares->client->lock);
    for (uint32_t i = 0; i < shares->n; i++)
        ids[i] = link_of(shares, i)->server.server_id;
    pthread_mutex_unlock(&shares->client->lock);
    return xxh3(ids, shares->n * sizeof *ids, 0);
}

static const char *advice_for_list(const Gradfold__V1__JobSpec *spec)
{
    return spec->holds_weights
               ? ". To change its servers, run `gradfoldctl export` with the old list, and "
                 "`gradfoldctl import --spread` with the new list and a new job name"
               : "";
}

static gf_code check_place(const struct shares *shares, uint32_t i, gf_code wrong_list,
                           gf_error *error)
{
    const Gradfold__V1__JobSpec *spec = shares->status[i]->spec;
    const char *server = link_of(shares, i)->text;
    if (spec->spread == NULL)
        return report(error, wrong_list,
                      "it exists on %.100s, and is not spread. Choose a different name%s", server,
                      advice_for_list(spec));
    if (spec->spread->servers != shares->n)
        return report(error, wrong_list,
                      "it is spread over %" PRIu32 " servers, and this list has %" PRIu32
                      ". Use the list with which it was created%s",
                      spec->spread->servers, shares->n, advice_for_list(spec));
    if (spec->number != i)
        return report(error, wrong_list,
                      "%.100s has its share %" PRIu32 ", and this list puts share %" PRIu32
                      " there. Use the list with which it was created, in the same order%s",
                      server, spec->number, i, advice_for_list(spec));
    return GF_OK;
}

static bool is_loading(const Gradfold__V1__JobStatus *status)
{
    return status->spec->holds_weights && !status->has_version && !status->is_damaged;
}

/* Does this share show that all shares have existed? The first one gets its weights last. */
static bool shows_whole_job(const struct shares *shares, uint32_t i)
{
    const Gradfold__V1__JobStatus *status = shares->status[i];
    const Gradfold__V1__RoundStatus *open = open_round_of(status);
    if (status->is_damaged) /* it may have had pushes that the damage has destroyed */
        return true;
    if (!status->spec->holds_weights)
        return open->round > 0 || open->pushes > 0;
    if (is_loading(status) || (shares->status[0] != nullptr && is_loading(shares->status[0])))
        return false;
    return i == 0 || open->round != shares->initial_version + 1 || open->pushes > 0;
}

/* Nobody pushes before all shares exist. So a share that is missing after a push is lost.
 * GF_NOT_FOUND: that seems so, or with `needs_all`, a share is missing. Only a creator does not
 * need all, and only for a creator is a job on other servers one that exists already. */
static gf_code shares_check(const struct shares *shares, bool needs_all, gf_error *error)
{
    const gf_code wrong_list = needs_all ? GF_INVALID_ARGUMENT : GF_ALREADY_EXISTS;
    const uint64_t hash = servers_hash(shares);
    uint32_t missing = shares->n;
    const Gradfold__V1__JobSpec *spec = nullptr;
    bool is_used = false, has_other_servers = false;
    for (uint32_t i = 0; i < shares->n; i++) {
        const Gradfold__V1__JobStatus *status = shares->status[i];
        if (status == NULL) {
            missing = i;
            continue;
        }
        if (check_place(shares, i, wrong_list, error) != GF_OK)
            return wrong_list;
        is_used |= shows_whole_job(shares, i);
        spec = status->spec;
        has_other_servers |= status->spec->spread->servers_hash != hash;
    }
    if (missing < shares->n && (is_used || has_other_servers))
        return report(error, GF_NOT_FOUND,
                      "%.100s lacks its share %" PRIu32
                      ". That server has lost its state, or was not in the job's list. Restore its "
                      "state directory, use the old list, or %s",
                      link_of(shares, missing)->text, missing,
                      spec->holds_weights
                          ? "run `gradfoldctl import` with its last export and a new job name"
                          : "delete the job");
    if (missing < shares->n && needs_all)
        return report(error, GF_NOT_FOUND, "it has not been created on %.100s yet",
                      link_of(shares, missing)->text);
    if (has_other_servers)
        return report(error, wrong_list,
                      "it was created with a different list of servers. Use that list%s",
                      spec->holds_weights ? advice_for_list(spec) : ", or delete the job");
    return GF_OK;
}

/* Other workers can create the shares and push between two answers, so it takes two looks. */
static gf_code shares_find(struct shares *shares, bool needs_all, gf_error *error)
{
    gf_code code = GF_NOT_FOUND;
    for (int look = 0; look < 2 && code == GF_NOT_FOUND; look++) {
        code = shares_look(shares, error);
        if (code == GF_OK)
            code = shares_check(shares, needs_all, error);
    }
    return code;
}

/* -- One job of all shares --------------------------------------------------------------------- */

static void keep_common_workers(Gradfold__V1__RoundStatus *round,
                                const Gradfold__V1__RoundStatus *other)
{
    size_t n = 0;
    for (size_t i = 0, k = 0; i < round->n_final_workers; i++) {
        while (k < other->n_final_workers && other->final_workers[k] < round->final_workers[i])
            k++;
        if (k < other->n_final_workers && other->final_workers[k] == round->final_workers[i])
            round->final_workers[n++] = round->final_workers[i];
    }
    round->n_final_workers = n;
}

/* A round is as far as its slowest share. The result is the status of the first share. */
static void join_rounds(struct shares *shares)
{
    Gradfold__V1__JobStatus *job = shares->status[0];
    uint64_t open = UINT64_MAX;
    for (uint32_t i = 0; i < shares->n; i++)
        open = MIN(open, open_round_of(shares->status[i])->round);
    while (job->n_rounds > 1 && open_round_of(job)->round > open)
        protobuf_c_message_free_unpacked(&job->rounds[--job->n_rounds]->base, NULL);
    /* A share retains one round more than the user has asked for. */
    if (job->n_rounds > 1 && job->rounds[0]->round + job->spec->retain_rounds <= open) {
        protobuf_c_message_free_unpacked(&job->rounds[0]->base, NULL);
        job->n_rounds--;
        memmove((void *)job->rounds, (void *)(job->rounds + 1),
                job->n_rounds * sizeof(Gradfold__V1__RoundStatus *));
    }
    for (size_t r = 0; r < job->n_rounds; r++) {
        Gradfold__V1__RoundStatus *round = job->rounds[r];
        for (uint32_t i = 1; i < shares->n; i++) {
            const Gradfold__V1__JobStatus *other = shares->status[i];
            const uint64_t index = round->round - other->rounds[0]->round;
            if (index >= other->n_rounds)
                continue;
            keep_common_workers(round, other->rounds[index]);
            round->state = MIN(round->state, other->rounds[index]->state);
            round->bytes += other->rounds[index]->bytes;
            round->age_ms = MIN(round->age_ms, other->rounds[index]->age_ms);
        }
        round->pushes = round->n_final_workers;
    }
}

static void join_nodes(Gradfold__V1__JobSpec *job, const Gradfold__V1__JobSpec *share)
{
    for (size_t id = 0; id < MIN(job->n_nodes, share->n_nodes); id++) {
        Gradfold__V1__Node *node = job->nodes[id];
        node->stored_rows += share->nodes[id]->stored_rows;
        if (node->capacity > 0) /* each share has room beyond its part */
            node->capacity = MAX(node->capacity, node->stored_rows);
    }
}

/* The result is the status of the first share, with the version and the rounds of the slowest. */
static void join_weights(struct shares *shares)
{
    Gradfold__V1__JobStatus *job = shares->status[0];
    for (uint32_t i = 1; i < shares->n; i++) {
        Gradfold__V1__JobStatus *share = shares->status[i];
        join_nodes(job->spec, share->spec);
        job->has_version &= share->has_version;
        job->is_damaged |= share->is_damaged;
        if (share->has_overflowed)
            SET(job, overflowed, share->overflowed);
        if (share->version >= job->version)
            continue;
        const Gradfold__V1__JobStatus faster = *job;
        job->version = share->version;
        job->rounds = share->rounds;
        job->n_rounds = share->n_rounds;
        share->rounds = faster.rounds;
        share->n_rounds = faster.n_rounds;
    }
}

/* Each share has rounds of its own. */
static void learn_open_rounds(const struct shares *shares, const uint64_t *open_rounds)
{
    for (uint32_t i = 0; i < shares->n; i++) {
        const struct job_address address = {link_of(shares, i), shares->name, nullptr};
        struct own_rounds *own = known_jobs_own_rounds(shares->client, address, false);
        if (own != nullptr) {
            own->holds_weights = true;
            own->begun_round = open_rounds[i];
        }
    }
}

/* From now on, the name stands for this job. nodes: those of the model. */
static gf_code shares_learn(const struct shares *shares, const uint64_t *ids,
                            const uint64_t *open_rounds, const gf_job *job, const gf_node *nodes,
                            size_t n_nodes, gf_error *error)
{
    gf_client *client = shares->client;
    const size_t name_bytes = strlen(shares->name) + 1;
    for (size_t id = 0; job->holds_weights && id < n_nodes; id++)
        if (nodes[id].dtype != GF_F32 && nodes[id].dtype != GF_F64)
            return report(error, GF_CLIENT_PROTOCOL, "the weights of node %zu are not floats", id);
    struct spread_job *spread = calloc(1, sizeof *spread + name_bytes);
    if (spread == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a spread job");
    atomic_init(&spread->references, 1);
    list_init(&spread->pushes);
    memcpy(spread->name, shares->name, name_bytes);
    memcpy(spread->ids, ids, shares->n * sizeof *ids);
    spread->is_mean = job->reduction == GF_MEAN;
    spread->rejects_non_finite = job->non_finite == GF_REJECT;
    spread->open_round = job->open_round;
    const gf_code code =
        job->holds_weights
            ? held_layout_init(&spread->layout, nodes, n_nodes, job->optimizer, shares->n, error)
            : spread_layout_init(&spread->layout, nodes, n_nodes, shares->n, error);
    pthread_mutex_lock(&client->lock);
    if (code == GF_OK)
        known_jobs_learn_spread(client, spread);
    if (code == GF_OK && job->holds_weights)
        learn_open_rounds(shares, open_rounds);
    pthread_mutex_unlock(&client->lock);
    spread_job_release(spread);
    return code;
}

/* first: where the answer of the first share has its status. args: NULL if that has the nodes. */
static gf_code shares_join(struct shares *shares, Gradfold__V1__JobStatus **first,
                           const gf_job_args *args, gf_job **job, gf_error *error)
{
    uint64_t ids[SERVERS_MAX], open_rounds[SERVERS_MAX];
    gf_job *joined = NULL;
    for (uint32_t i = 0; i < shares->n; i++) {
        ids[i] = shares->status[i]->job_id;
        open_rounds[i] = open_round_of(shares->status[i])->round;
    }
    (shares->status[0]->spec->holds_weights ? join_weights : join_rounds)(shares);
    gf_code code = job_take_status(first, &joined, error);
    if (code == GF_OK)
        code = shares_learn(shares, ids, open_rounds, joined,
                            args != NULL ? args->nodes : joined->nodes,
                            args != NULL ? args->n_nodes : joined->n_nodes, error);
    if (code == GF_OK)
        *job = joined;
    else
        gf_job_free(joined);
    return code;
}

gf_code shares_name_job(gf_code code, const char *verb, const char *name, gf_error *error)
{
    if (code == GF_OK || error == NULL)
        return code;
    const gf_error reason = *error;
    return report(error, code, "cannot %s job '%.80s': %.400s", verb, name, reason.message);
}

gf_code shares_describe(gf_client *client, const char *name, uint32_t timeout_ms, gf_job **job,
                        gf_error *error)
{
    struct shares shares = shares_of(client, name, timeout_ms);
    gf_code code = shares_find(&shares, true, error);
    if (code == GF_OK)
        code = shares_join(&shares, &call_response(shares.ops[0])->describe_job->job, NULL, job,
                           error);
    shares_clear(&shares);
    return shares_name_job(code, "use", name, error);
}

/* -- Creating ---------------------------------------------------------------------------------- */

gf_code shares_check_rules(const gf_job_args *args, gf_error *error)
{
    const char *lacks = NULL;
    const uint32_t quorum = args->quorum != 0 ? args->quorum : args->world_size;
    for (size_t i = 0; i < args->n_nodes; i++) {
        if (args->nodes[i].rows > 0 && !args->holds_weights)
            lacks = "a table without held weights. Pass `initial`, which may be empty";
        if (args->nodes[i].expected > 0)
            lacks = "nodes with `expected`: each worker makes one push in a round";
    }
    if (args->holds_weights && quorum > 1)
        lacks = "held weights, unless its quorum is 1: a worker that dies between two servers "
                "would leave them with different versions of one round";
    if (!args->holds_weights && quorum != args->world_size)
        lacks = "a quorum without held weights: its servers would choose different workers";
    if (args->internal || args->job_id != 0 ||
        (args->part != NULL && (args->part->number != 0 ||
                                (part_text(args->part) != NULL && args->part->name[0] != '\0'))))
        lacks = "parts: it divides itself";
    if (lacks != NULL)
        return report(error, GF_INVALID_ARGUMENT, "a spread job cannot have %s", lacks);
    return GF_OK;
}

static gf_code check_versions(const struct shares *shares, bool holds_weights, gf_error *error)
{
    gf_code code = GF_OK;
    pthread_mutex_lock(&shares->client->lock);
    link_each (link, shares->client)
        if (!link->server.takes_shares || (holds_weights && !link->server.takes_optimizers))
            code = report(error, GF_INVALID_ARGUMENT,
                          "the server %.100s is too old for a spread job: it is gradfoldd %s. "
                          "Upgrade the server",
                          link->text, link->server.version);
    pthread_mutex_unlock(&shares->client->lock);
    return code;
}

gf_code shares_survey(gf_client *client, const gf_job_args *args, struct shares_survey *survey,
                      gf_error *error)
{
    struct shares shares = shares_of(client, args->name, args->timeout_ms);
    shares.initial_version = args->initial_version;
    gf_code code = shares_find(&shares, false, error);
    if (code == GF_OK)
        code = check_versions(&shares, args->holds_weights, error);
    survey->servers_hash = servers_hash(&shares);
    for (uint32_t i = 0; i < shares.n; i++)
        survey->ids[i] = shares.status[i] != nullptr ? shares.status[i]->job_id : 0;
    shares_clear(&shares);
    return shares_name_job(code, "create", args->name, error);
}

gf_code share_create_start(gf_client *client, const struct share_creation *share, gf_op **op,
                           gf_error *error)
{
    const gf_job_args *args = share->args;
    const gf_part part = spread_part(share->number);
    gf_job_args own = *args;
    gf_node *nodes =
        args->holds_weights
            ? held_layout_nodes(share->layout, args, share->number, &own.n_nodes)
            : spread_layout_nodes(share->layout, share->number, args->world_size, &own.n_nodes);
    if (nodes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a spread job");
    own.nodes = nodes;
    own.n_initial = 0;
    own.part = &part;
    own.round_bytes = 0;
    own.retain_rounds =
        MIN(args->retain_rounds > 0 ? args->retain_rounds : RETAIN_ROUNDS, INT32_MAX);
    own.retain_rounds++; /* a share can be one round ahead of the others */
    Gradfold__V1__Spread spread = GRADFOLD__V1__SPREAD__INIT;
    SET(&spread, servers, share->layout->n_shares);
    SET(&spread, servers_hash, share->servers_hash);
    SET(&spread, model_nodes, (uint32_t)args->n_nodes);
    struct spec_message spec;
    Gradfold__V1__CreateJob create = GRADFOLD__V1__CREATE_JOB__INIT;
    gf_code code = spec_message_init(&spec, &own, error);
    for (size_t id = 0; code == GF_OK && share->stored_rows != nullptr && id < args->n_nodes; id++)
        if (share->stored_rows[id] > 0)
            SET(spec.message.nodes[id], stored_rows, share->stored_rows[id]);
    spec.message.spread = &spread;
    create.spec = &spec.message;
    Gradfold__V1__Request *message = REQUEST(create_job, CREATE_JOB, &create);
    message->has_job_id = share->id != 0;
    message->job_id = share->id;
    if (code == GF_OK)
        code = call_submit(client, spread_link(client, args->name, share->number), message,
                           args->timeout_ms, op, error);
    spec_message_free(&spec);
    free(nodes);
    return code;
}

/* Waits for all answers, so that the caller knows each share that it has made. */
static gf_code shares_create_range(struct shares *shares, const gf_job_args *args,
                                   const struct spread_layout *layout, uint32_t first, uint32_t end,
                                   gf_error *error)
{
    gf_code code = GF_OK;
    struct share_creation share = {
        .args = args, .layout = layout, .servers_hash = servers_hash(shares)};
    for (share.number = first; share.number < end && code == GF_OK; share.number++)
        code = share_create_start(shares->client, &share, &shares->ops[share.number], error);
    for (uint32_t i = first; i < end && shares->ops[i] != NULL; i++) {
        gf_error reason;
        if (gf_op_wait(shares->ops[i], &reason) == GF_OK)
            keep_status(shares, i, call_response(shares->ops[i])->create_job->job, &reason);
        if (code == GF_OK)
            code = report_copy(error, &reason);
    }
    return code;
}

/* After a refusal, which each other creator of this job gets, too. */
static void shares_abandon(struct shares *shares)
{
    Gradfold__V1__DeleteJob delete = GRADFOLD__V1__DELETE_JOB__INIT;
    delete.job = (char *)(uintptr_t)shares->name;
    SET(&delete, abandon, true);
    for (uint32_t i = 0; i < shares->n; i++) {
        if (shares->status[i] == NULL || !call_response(shares->ops[i])->create_job->created)
            continue;
        Gradfold__V1__Request *message = REQUEST(delete_job, DELETE_JOB, &delete);
        SET(message, job_id, shares->status[i]->job_id);
        gf_op *op = NULL;
        if (call_submit(shares->client, link_of(shares, i), message, BRIEF_MS, &op, NULL) == GF_OK)
            op_wait_uninterrupted(op);
        gf_op_free(op);
    }
}

/* The first share decides between creators with different specs. */
static gf_code shares_create_all(struct shares *shares, const gf_job_args *args,
                                 const struct spread_layout *layout, gf_job **job, gf_error *error)
{
    shares_clear(shares);
    gf_code code = shares_create_range(shares, args, layout, 0, 1, error);
    if (code == GF_OK)
        code = shares_create_range(shares, args, layout, 1, shares->n, error);
    if (code != GF_OK && code != GF_DEADLINE_EXCEEDED && code != GF_CLIENT_CANCELLED)
        shares_abandon(shares);
    if (code != GF_OK)
        return code;
    Gradfold__V1__CreateJobResult *first = call_response(shares->ops[0])->create_job;
    code = shares_join(shares, &first->job, args, job, error);
    if (code == GF_OK)
        (*job)->created = first->created;
    return code;
}

gf_code shares_create(gf_client *client, const gf_job_args *args, gf_job **job, gf_error *error)
{
    struct shares shares = shares_of(client, args->name, args->timeout_ms);
    struct spread_layout layout = {0};
    struct spec_message checked;
    gf_code code = spec_message_init(&checked, args, error);
    if (code == GF_OK && spec_needs_optimizers(&checked.message))
        code = report(error, GF_INVALID_ARGUMENT,
                      "an optimizer, `init` and `capacity` need a job that holds weights. "
                      "Pass `initial`, which may be empty");
    spec_message_free(&checked);
    if (code == GF_OK)
        code = shares_check_rules(args, error);
    if (code == GF_OK)
        code = spread_layout_init(&layout, args->nodes, args->n_nodes, shares.n, error);
    if (code == GF_OK) /* each connection to a name of several servers could reach another share */
        code = client_check_names(client, args->timeout_ms, error);
    code = shares_name_job(code, "create", args->name, error);
    if (code == GF_OK)
        code = shares_survey(client, args, &(struct shares_survey){}, error);
    if (code == GF_OK)
        code = shares_create_all(&shares, args, &layout, job, error);
    shares_clear(&shares);
    spread_layout_free(&layout);
    return code;
}

/* -- Closing ----------------------------------------------------------------------------------- */

/* Closing a round that has not begun everywhere would put a share two rounds ahead. */
static gf_code check_has_begun(struct shares *shares, uint64_t round, gf_error *error)
{
    gf_code code = shares_find(shares, true, error);
    for (uint32_t i = 0; i < shares->n && code == GF_OK; i++)
        if (open_round_of(shares->status[i])->round < round)
            code = report(error, GF_FUTURE_ROUND,
                          "round %" PRIu64 " has not begun; round %" PRIu64 " is open", round,
                          open_round_of(shares->status[i])->round);
    shares_clear(shares);
    return shares_name_job(code, "close a round of", shares->name, error);
}

gf_code shares_close_round(gf_client *client, struct spread_job *job, uint64_t round,
                           uint32_t timeout_ms, gf_round_state *state, gf_error *error)
{
    struct shares shares = shares_of(client, job->name, timeout_ms);
    Gradfold__V1__CloseRound close = GRADFOLD__V1__CLOSE_ROUND__INIT;
    close.job = job->name;
    close.part = (char *)(uintptr_t)spread_part(0).name;
    SET(&close, round, round);
    gf_code code = spread_op_await_pushes(client, job, round, timeout_ms, error);
    if (code == GF_OK)
        code = check_has_begun(&shares, round, error);
    for (uint32_t i = 0; i < shares.n && code == GF_OK; i++) {
        Gradfold__V1__Request *message = REQUEST(close_round, CLOSE_ROUND, &close);
        SET(message, job_id, job->ids[i]);
        SET(message, spread, true);
        code = shares_ask(&shares, i, message, error);
    }
    *state = GF_ROUND_CLOSED;
    for (uint32_t i = 0; i < shares.n && code == GF_OK; i++) {
        code = gf_op_wait(shares.ops[i], error);
        const Gradfold__V1__RoundStatus *status =
            code == GF_OK ? call_response(shares.ops[i])->close_round->round : NULL;
        if (status == NULL || status->state != GRADFOLD__V1__ROUND_STATE__ROUND_STATE_CLOSED)
            *state = GF_ROUND_CLOSING;
    }
    shares_clear(&shares);
    return code;
}
