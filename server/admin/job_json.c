/* Jobs as JSON: /v1/jobs and /v1/jobs/NAME. They show the main part of a job, or the part that the
 * request names.
 *
 * The description of 65,536 nodes can have 25 MB. So it is written in pieces, whenever the client
 * has taken the previous piece:
 *
 * 1. Name, age and memory of the job.
 * 2. Its rounds, one in a piece.
 * 3. Its spec, and its nodes, about 16 KiB in a piece.
 *
 * The list of jobs begins with the names of all jobs that the client may see. Then the jobs follow,
 * about 16 KiB in a piece.
 *
 * The core keeps running between two pieces. Each round shows the state at the time of its piece.
 * Rounds that were retired meanwhile are missing. */
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "admin/admin_internal.h"
#include "core/requests/kv.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/weights.h"

enum {
    WAITING_PARTS_SHOWN = 16
};

/* Clients publish warnings for the operator under the key "notice" of the part "keys". */
static void write_notice(struct text *out, const struct job *job)
{
    const struct part *part = job_find_part(job, "keys");
    const struct key_value *notice = part != NULL ? kv_find(part, "notice") : NULL;
    if (notice != NULL)
        text_string(out, "notice", notice->data);
}

static void write_workers(struct text *out, const char *key, const struct round *round,
                          uint32_t most, bool is(const struct round *, uint32_t))
{
    text_key(out, key);
    text_add(out, "[");
    workers_write(out, round, most, is);
    text_add(out, "]");
}

/* A list, to which a client adds the other shares. */
static void write_held_share(struct text *out, const struct part *part)
{
    const struct rows_in_use rows = id_tables_count(part);
    uint64_t fixed_rows = 0;
    for (const struct node *n = part->tape.nodes; n < part->tape.nodes + part->tape.size; n++)
        fixed_rows += n->rows > 0 ? n->shape[0] : 0;
    text_format(out, ",\"held\":[{\"share\":%u", part->number);
    text_number(out, "weights_bytes", part->grads_bytes + rows.weights_bytes);
    text_number(out, "rows", fixed_rows + rows.stored);
    if (part->weights != nullptr)
        text_number(out, "version", weights_version(part));
    text_add(out, "}]");
}

/* The first nodes of a share of sums describe the model, and those with `expected` have sums. */
static void write_spread(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct round *open = part->deleted ? NULL : round_open(part);
    uint64_t bytes = 0;
    for (size_t i = 0; i < part->spread.model_nodes && i < part->tape.size; i++)
        bytes += part->tape.nodes[i].expected > 0 ? part->tape.nodes[i].bytes : 0;
    text_format(out, ",\"spread\":{\"shares\":[%u]", part->number);
    text_number(out, "servers", part->spread.servers);
    text_number(out, "nodes", part->spread.model_nodes);
    text_number(out, "gradient_bytes", part->rules.holds_weights ? part->grads_bytes : bytes);
    if (part->rules.holds_weights)
        write_held_share(out, part);
    text_format(out, ",\"slowest\":{\"share\":%u", part->number);
    text_number(out, "exchange_ms", usual_exchange_ms(part));
    uint64_t wait_ms;
    if (open != NULL && usual_wait_ms(part, now_ms, &wait_ms))
        text_format(out, ",\"wait_ms\":%" PRIu64 "},\"waits_ms\":[%" PRIu64 "]", wait_ms, wait_ms);
    else
        text_add(out, "},\"waits_ms\":[]");
    if (open != NULL) {
        text_number(out, "round", open->number);
        text_bool(out, "has_pushes", open->pushes > 0);
        text_number(out, "final", open->n_final);
    }
    text_add(out, "}");
}

/* The named parts whose open round has pushes, so that the main part cannot hide them. */
static void write_waiting_parts(struct text *out, const struct job *job)
{
    size_t n = 0;
    for (const struct part *part = job_next_part(job, NULL);
         part != NULL && n < WAITING_PARTS_SHOWN; part = job_next_part(job, part)) {
        const struct round *open = round_open(part);
        if (part->name[0] == '\0' || part->internal || part->is_elastic || open->pushes == 0)
            continue;
        text_add(out, n++ == 0 ? ",\"waiting_parts\":[{\"part\":" : ",{\"part\":");
        text_json(out, part->name);
        text_number(out, "number", part->number);
        text_number(out, "round", open->number);
        text_number(out, "final", open->n_final);
        text_number(out, "world_size", part->rules.world_size);
        write_workers(out, "missing_workers", open, MISSING_SHOWN, round_worker_missing);
        text_add(out, "}");
    }
    if (n > 0)
        text_add(out, "]");
}

/* Writes the fields that the list of jobs and the description of one job share. */
static void write_part(struct text *out, const struct core *core, const struct part *part,
                       const struct activity *activity, const struct admin_numbers *numbers)
{
    const uint64_t now_ms = numbers->now_ms;
    text_add(out, "{\"name\":");
    text_json(out, part->job->name);
    text_string(out, "part", part->name);
    text_number(out, "number", part->number);
    text_bool(out, "internal", part->internal);
    text_string(out, "state", activity->state);
    text_number(out, "state_ms", age_at(now_ms, activity->since_ms) + activity->earlier_ms);
    text_number(out, "created", part->job->notes.created);
    text_number(out, "age_ms", age_at(now_ms, part->created_ms));
    text_number(out, "job_memory_bytes", core_memory_held(core, part->job));
    if (!part->deleted) {
        write_notice(out, part->job);
        warnings_write(out, part, now_ms);
    }
    if (!part->deleted && part->seats != NULL)
        workers_write_counts(out, part, now_ms);
    if (activity->reason != NULL)
        text_string(out, "reason", activity->reason);
    if (part_shows_elastic_job(part))
        elastic_write_summary(out, part, now_ms);
    if (part->rules.holds_weights)
        held_write_summary(out, part, numbers);
    if (part_is_share(part))
        write_spread(out, part, now_ms);
    if (!part->deleted && part->job->ended_ms == 0 && part == job_main_part(part->job))
        write_waiting_parts(out, part->job);
    if (!part->restored)
        return;
    text_number(out, "restored_round", part->restored_round);
    text_number(out, "restored_pushes", part->restored_pushes);
}

static void write_summary(struct text *out, const struct core *core, const struct part *part,
                          const struct admin_numbers *numbers)
{
    const uint64_t now_ms = numbers->now_ms;
    const struct activity activity = activity_of(part, now_ms, numbers->state_full != 0);
    const struct round *open = round_open(part);
    write_part(out, core, part, &activity, numbers);
    text_number(out, "nodes", part->tape.size);
    text_number(out, "world_size", part->rules.world_size);
    text_number(out, "open_round", open->number);
    text_number(out, "open_round_age_ms", age_at(now_ms, open->opened_ms));
    text_number(out, "final_workers", open->n_final);
    if (activity.misses_workers)
        write_workers(out, "missing_workers", open, MISSING_SHOWN, round_worker_missing);
    text_add(out, "}");
}

/* -- The description of one job -- */

static void write_round(struct text *out, const struct round *round, uint64_t now_ms)
{
    static const char *const states[] = {
        [ROUND_OPEN] = "open", [ROUND_CLOSING] = "closing", [ROUND_CLOSED] = "closed"};
    text_add(out, "{\"round\":");
    text_uint(out, round->number);
    text_string(out, "state", states[round->state]);
    text_number(out, "pushes", round->pushes);
    text_number(out, "bytes", round->bytes);
    text_number(out, "age_ms", age_at(now_ms, round->opened_ms));
    if (round->state == ROUND_CLOSED)
        text_number(out, "closed_age_ms", age_at(now_ms, round->closed_ms));
    if (heap_contains(&round->grace))
        text_number(out, "grace_left_ms", age_at(round->grace.key, now_ms));
    text_number(out, "final", round->n_final);
    write_workers(out, "final_workers", round, UINT32_MAX, round_worker_final);
    write_workers(out, "missing_workers", round, UINT32_MAX, round_worker_missing);
    write_workers(out, "unfinished_workers", round, UINT32_MAX, round_worker_unfinished);
    text_add(out, "}");
}

static void write_spec(struct text *out, const struct part *part)
{
    const struct part_rules *rules = &part->rules;
    text_add(out, "{\"world_size\":");
    text_uint(out, rules->world_size);
    text_number(out, "quorum", rules->quorum);
    text_number(out, "grace_ms", rules->grace_ms);
    text_string(out, "reduction", rules->reduction == REDUCTION_MEAN ? "mean" : "sum");
    text_bool(out, "error_feedback", rules->error_feedback);
    text_string(out, "accumulation",
                rules->accumulation == ACCUMULATION_IN_ORDER ? "in_order" : "exact");
    text_string(out, "non_finite",
                rules->non_finite == NON_FINITE_PROPAGATE ? "propagate" : "reject");
    text_string(out, "durability", rules->durability == DURABILITY_MEMORY ? "memory" : "server");
    text_number(out, "retain_rounds", part_retained_rounds(part));
    text_number(out, "node_count", part->tape.size);
}

void job_write_node(struct text *out, const struct node *node, const struct held_node *held,
                    size_t id)
{
    text_add(out, "{\"id\":");
    text_uint(out, id);
    text_string(out, "name", node->name);
    text_string(out, "dtype", dtype_name(node->dtype));
    text_key(out, "shape");
    for (size_t i = 0; i < node->ndim; i++) {
        text_add(out, i == 0 ? "[" : ",");
        text_uint(out, node->shape[i]);
    }
    text_add(out, node->ndim == 0 ? "[]" : "]");
    text_bool(out, "requires_grad", node->requires_grad);
    text_bool(out, "auxiliary", node->auxiliary);
    text_number(out, "expected", node->expected);
    if (held != nullptr && held->rows > 0)
        text_number(out, "rows", held->rows);
    text_number(out, "bytes", node->bytes);
    text_add(out, "}");
}

/* The workers that the round waits for, as far as the server has learned of them. */
static void write_missing(struct text *out, const struct part *part, uint64_t now_ms)
{
    const char *separator = "";
    text_add(out, ",\"missing\":[");
    for (const struct pusher *pusher = part->pushers; pusher < part->pushers + part->n_pushers;
         pusher++) {
        if (!round_worker_missing(round_open(part), pusher->worker))
            continue;
        text_format(out, "%s{\"worker\":%u", separator, pusher->worker);
        text_string(out, "host", pusher->host);
        text_number(out, "silent_ms", age_at(now_ms, pusher->heard_ms));
        text_add(out, "}");
        separator = ",";
    }
    text_add(out, "]");
}

/* -- The stream -- */

struct job_stream {
    struct long_answer answer;
    const struct admin *admin;
    struct admin_numbers numbers;       /* from when the request came */
    void (*next)(struct job_stream *s); /* writes the next piece */

    /* The list of jobs */
    struct text names; /* the names of the listed jobs, each with a final NUL */
    size_t next_name;  /* position of the next job's name */
    bool parts;        /* all parts of each job, not only the main one */
    const char *separator;

    /* The description of one job */
    struct part *part; /* referenced; its nodes never change */
    uint64_t nodes_max;
    uint64_t next_round;
    size_t next_node;
};

static void stream_nodes(struct job_stream *s)
{
    const struct tape *tape = &s->part->tape;
    const size_t end = tape->size < s->nodes_max ? tape->size : s->nodes_max;
    for (; s->next_node < end && s->answer.text.length < PIECE_BYTES; s->next_node++) {
        text_add(&s->answer.text, s->next_node > 0 ? ",\n" : "\n");
        job_write_node(&s->answer.text, &tape->nodes[s->next_node],
                       s->part->held != nullptr ? &s->part->held[s->next_node] : nullptr,
                       s->next_node);
    }
    if (s->next_node < end)
        return;
    text_add(&s->answer.text, "]}}\n");
    s->answer.complete = true;
}

/* A share keeps this round only in case that another share is behind. */
static bool is_extra_round(const struct part *part, const struct round *round)
{
    return part_is_share(part) &&
           round->number + part_retained_rounds(part) < round_open(part)->number;
}

static void stream_rounds(struct job_stream *s)
{
    list_each (link, &s->part->rounds) {
        const struct round *round = list_entry(link, struct round, link);
        if (s->part->deleted || round->number < s->next_round || is_extra_round(s->part, round))
            continue;
        text_add(&s->answer.text, s->next_round > 0 ? ",\n" : "\n");
        write_round(&s->answer.text, round, s->numbers.now_ms);
        s->next_round = round->number + 1;
        return;
    }
    text_add(&s->answer.text, "],\n\"spec\":");
    write_spec(&s->answer.text, s->part);
    if (s->nodes_max > 0 && s->part->given_names != NULL)
        text_string(&s->answer.text, "given_names", s->part->given_names);
    text_add(&s->answer.text, s->nodes_max > 0 ? ",\"nodes\":[" : "}}\n");
    s->next = stream_nodes;
    s->answer.complete = s->nodes_max == 0;
}

static void stream_list(struct job_stream *s)
{
    while (s->next_name < s->names.length && s->answer.text.length < PIECE_BYTES) {
        const char *name = s->names.bytes + s->next_name;
        const struct job *job = core_find_job(s->admin->config.core, name);
        const struct part *main = job == NULL ? NULL : job_main_part(job);
        s->next_name += strlen(name) + 1;
        for (const struct part *part = NULL;
             job != NULL && (part = job_next_part(job, part)) != NULL;) {
            if (part != main && !s->parts)
                continue;
            text_add(&s->answer.text, s->separator);
            write_summary(&s->answer.text, s->admin->config.core, part, &s->numbers);
            s->separator = ",\n";
        }
    }
    if (s->next_name < s->names.length)
        return;
    text_add(&s->answer.text, "]}\n");
    s->answer.complete = true;
}

static void write_details(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct round *closed = round_newest_closed(part);
    if (closed != NULL && closed->traces->has_offers)
        text_number(out, "pushed_bytes", closed->bytes);
    write_missing(out, part, now_ms);
    if (part->seats != NULL)
        workers_write_states(out, part, now_ms);
    if (part->rules.holds_weights)
        held_write_tables(out, part);
}

static void stream_job(struct job_stream *s)
{
    const uint64_t now_ms = s->numbers.now_ms;
    const struct activity activity = activity_of(s->part, now_ms, s->numbers.state_full != 0);
    write_part(&s->answer.text, s->admin->config.core, s->part, &activity, &s->numbers);
    text_number(&s->answer.text, "gradient_bytes", s->part->grads_bytes);
    if (!s->part->deleted)
        write_details(&s->answer.text, s->part, now_ms);
    if (part_shows_elastic_job(s->part))
        elastic_write_details(&s->answer.text, s->part, now_ms);
    text_add(&s->answer.text, ",\"rounds\":[");
    s->next = stream_rounds;
}

static void stream_write(struct long_answer *answer)
{
    struct job_stream *s = list_entry(answer, struct job_stream, answer);
    admin_lock(s->admin);
    s->next(s);
    admin_unlock(s->admin);
}

static void stream_free(struct long_answer *answer)
{
    struct job_stream *s = list_entry(answer, struct job_stream, answer);
    text_free(&s->names);
    admin_lock(s->admin);
    if (s->part != NULL)
        part_unref(s->part);
    admin_unlock(s->admin);
    free(s);
}

static struct job_stream *stream_new(const struct admin *admin)
{
    struct admin_numbers numbers;
    struct job_stream *s = malloc(sizeof *s);
    admin->config.fill(admin->config.context, &numbers);
    if (s != NULL)
        *s = (struct job_stream){.answer = {.write = stream_write, .free = stream_free},
                                 .admin = admin,
                                 .numbers = numbers};
    return s;
}

/* Workers cannot connect to the address that stands for all addresses. */
static void write_address(struct text *out, const struct ip_address *address)
{
    char host[HOST_NAME_MAX + 1], text[sizeof host + sizeof address->text];
    if (address == NULL)
        return;
    const bool is_any =
        strncmp(address->text, "0.0.0.0:", 8) == 0 || strncmp(address->text, "[::]:", 5) == 0;
    const bool has_host = is_any && gethostname(host, sizeof host) == 0;
    snprintf(text, sizeof text, "%s%s", has_host ? host : "",
             has_host ? strrchr(address->text, ':') : address->text);
    text_add(out, "\"address\":");
    text_json(out, text);
    text_add(out, ",");
}

static void write_visible_jobs(struct text *out, const struct principal *principal)
{
    const struct rights *rights = &principal->rights;
    char names[RIGHTS_JOB_MAX + 2];
    if (principal->trusted || (rights->job_bytes == 0 && rights->job_goes_on))
        return;
    snprintf(names, sizeof names, "%.*s%s", (int)rights->job_bytes, rights->job,
             rights->job_goes_on ? "*" : "");
    text_add(out, "\"only\":");
    text_json(out, names);
    text_add(out, ",");
}

struct MHD_Response *jobs_response(const struct admin *admin, bool parts)
{
    struct job_stream *s = stream_new(admin);
    if (s == NULL)
        return NULL;
    s->parts = parts;
    s->next = stream_list;
    s->separator = "\n";
    text_add(&s->answer.text, "{");
    write_address(&s->answer.text, admin->config.workers_address);
    write_visible_jobs(&s->answer.text, &admin->principal);
    admin_lock(admin);
    elastic_write_tombstones(&s->answer.text, admin->config.core);
    elastic_write_members(&s->answer.text, admin->config.core);
    text_add(&s->answer.text, "\"jobs\":[");
    for (const struct job *job = NULL; (job = core_next_job(admin->config.core, job)) != NULL;)
        if (principal_sees(&admin->principal, job->name))
            text_add_bytes(&s->names, job->name, strlen(job->name) + 1);
    admin_unlock(admin);
    s->answer.text.failed |= s->names.failed;
    return answer_response(&s->answer);
}

struct MHD_Response *job_response(const struct admin *admin, const char *name, const char *part,
                                  uint64_t nodes_max, bool *found)
{
    struct job_stream *s = stream_new(admin);
    *found = true;
    if (s == NULL)
        return NULL;
    s->nodes_max = nodes_max;
    s->next = stream_job;
    admin_lock(admin);
    const struct job *job = core_find_job(admin->config.core, name);
    if (job != NULL)
        s->part = part == NULL ? job_main_part(job) : job_find_part(job, part);
    if (s->part != NULL)
        part_ref(s->part);
    admin_unlock(admin);
    *found = s->part != NULL;
    if (*found)
        return answer_response(&s->answer);
    stream_free(&s->answer);
    return NULL;
}
