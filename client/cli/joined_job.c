#include "joined_job.h"

const json_t *job_open_round(const json_t *job)
{
    const json_t *rounds = json_object_get(job, "rounds");
    return json_array_get(rounds, json_array_size(rounds) - 1);
}

bool is_spread_job(const json_t *job)
{
    return json_object_get(job, "spread") != NULL;
}

static json_t *shares_of_job(const json_t *job)
{
    return json_object_get(json_object_get(job, "spread"), "shares");
}

long long job_unseen_shares(const json_t *job)
{
    return member_integer(json_object_get(job, "spread"), "servers") -
           (long long)json_array_size(shares_of_job(job));
}

static void copy_member(json_t *to, const json_t *from, const char *key)
{
    json_t *value = json_object_get(from, key);
    if (value != NULL)
        json_object_set(to, key, value);
}

static void add_member(json_t *to, const json_t *from, const char *key)
{
    const uint64_t sum = (uint64_t)member_integer(to, key) + (uint64_t)member_integer(from, key);
    json_object_set_new(to, key, json_integer((json_int_t)sum));
}

/* -- Ascending lists of numbers -- */

enum set_operation {
    SET_UNION,
    SET_INTERSECTION
};

static json_t *combine_sets(const json_t *a, enum set_operation operation, const json_t *b)
{
    json_t *result = json_array();
    for (size_t i = 0, k = 0; i < json_array_size(a) || k < json_array_size(b);) {
        json_t *x = json_array_get(a, i), *y = json_array_get(b, k);
        const bool in_a =
            y == NULL || (x != NULL && json_integer_value(x) <= json_integer_value(y));
        const bool in_b =
            x == NULL || (y != NULL && json_integer_value(y) <= json_integer_value(x));
        if (operation == SET_UNION || (in_a && in_b))
            json_array_append(result, in_a ? x : y);
        i += in_a;
        k += in_b;
    }
    return result;
}

/* Returns the new list of `to`, which keeps it. */
static json_t *combine_members(json_t *to, enum set_operation operation, const json_t *from,
                               const char *key)
{
    json_object_set_new(
        to, key, combine_sets(json_object_get(to, key), operation, json_object_get(from, key)));
    return json_object_get(to, key);
}

/* -- The shares of a spread job -- */

static json_t *workers_that_began(const json_t *round)
{
    return combine_sets(json_object_get(round, "final_workers"), SET_UNION,
                        json_object_get(round, "unfinished_workers"));
}

/* A worker is final if it is final in each share. All its pieces are one push. */
static void join_round(json_t *round, const json_t *other)
{
    json_auto_t *began_here = workers_that_began(round);
    json_auto_t *began_there = workers_that_began(other);
    json_auto_t *began = combine_sets(began_here, SET_UNION, began_there);
    const json_t *final = combine_members(round, SET_INTERSECTION, other, "final_workers");
    const json_t *missing = combine_members(round, SET_UNION, other, "missing_workers");
    json_object_set_new(round, "unfinished_workers",
                        combine_sets(began, SET_INTERSECTION, missing));
    json_object_set_new(round, "final", json_integer((json_int_t)json_array_size(final)));
    json_object_set_new(round, "pushes", json_integer((json_int_t)json_array_size(began)));
    add_member(round, other, "bytes");
}

static void join_rounds(json_t *job, const json_t *share)
{
    const json_t *others = json_object_get(share, "rounds");
    const uint64_t first = (uint64_t)member_integer(json_array_get(others, 0), "round");
    size_t i;
    json_t *round;
    json_array_foreach(json_object_get(job, "rounds"), i, round)
    {
        const json_t *other =
            json_array_get(others, (uint64_t)member_integer(round, "round") - first);
        if (other != NULL)
            join_round(round, other);
    }
}

/* The slower share has the lower open round. In one round, it is the share that has begun to wait,
 * or else the one with fewer final workers. */
static bool share_is_slower(const json_t *share, const json_t *other)
{
    const json_t *a = json_object_get(share, "spread"), *b = json_object_get(other, "spread");
    if (member_integer(a, "round") != member_integer(b, "round"))
        return member_integer(a, "round") < member_integer(b, "round");
    const bool has_pushes = json_is_true(json_object_get(a, "has_pushes"));
    if (has_pushes != json_is_true(json_object_get(b, "has_pushes")))
        return has_pushes;
    return member_integer(a, "final") < member_integer(b, "final");
}

static json_t *slowest_share(const json_t *job)
{
    return json_object_get(json_object_get(job, "spread"), "slowest");
}

static long long exchange_ms_of(const json_t *job)
{
    return member_integer(slowest_share(job), "exchange_ms");
}

static json_t *held_shares(const json_t *job)
{
    return json_object_get(json_object_get(job, "spread"), "held");
}

/* `job` is the slower one, and so has the smaller version. */
static void join_weights(json_t *job, const json_t *other)
{
    static const char *const faults[] = {"damage", "overflowed_node"};
    json_array_extend(held_shares(job), held_shares(other));
    add_member(json_object_get(job, "spread"), json_object_get(other, "spread"), "gradient_bytes");
    add_member(job, other, "weights_bytes");
    if (json_object_get(other, "stored_rows") != nullptr)
        add_member(job, other, "stored_rows");
    for (size_t i = 0; i < sizeof faults / sizeof *faults; i++)
        if (json_object_get(other, faults[i]) != nullptr)
            copy_member(job, other, faults[i]);
}

void job_note_server(json_t *job, const char *address)
{
    if (held_shares(job) != nullptr)
        json_object_set_new(json_array_get(held_shares(job), 0), "server", json_string(address));
    if (slowest_share(job) != NULL)
        json_object_set_new(slowest_share(job), "server", json_string(address));
}

/* Returns the answer that now describes both. */
static json_t *join_shares(json_t *a, json_t *b)
{
    json_t *job = share_is_slower(a, b) ? a : b;
    const json_t *other = job == a ? b : a;
    combine_members(json_object_get(job, "spread"), SET_UNION, json_object_get(other, "spread"),
                    "shares");
    if (held_shares(job) != nullptr)
        join_weights(job, other);
    else
        join_rounds(job, other);
    add_member(job, other, "job_memory_bytes");
    if (member_integer(other, "number") < member_integer(job, "number")) {
        /* The dashboard charts the nodes of the share with the lowest number. */
        copy_member(job, other, "number");
        copy_member(job, other, "spec");
        copy_member(job, other, "created");
    }
    if (exchange_ms_of(other) > exchange_ms_of(job))
        copy_member(json_object_get(job, "spread"), json_object_get(other, "spread"), "slowest");
    if (json_array_size(json_object_get(other, "warnings")) >
        json_array_size(json_object_get(job, "warnings"))) {
        copy_member(job, other, "warnings");
        copy_member(job, other, "lost_workers");
        copy_member(job, other, "non_finite");
    }
    if (json_object_get(other, "reason") != NULL) {
        copy_member(job, other, "state");
        copy_member(job, other, "reason");
    }
    return job;
}

/* -- Parts -- */

/* The main part of a job has the lowest rank: it is not internal, and has the lowest number. */
static long long job_rank(const json_t *job)
{
    return (uint32_t)member_integer(job, "number") +
           (json_is_true(json_object_get(job, "internal")) ? 1LL << 32 : 0);
}

static bool has_loss(const json_t *job)
{
    return json_is_number(json_object_get(job, "loss")) ||
           json_is_true(json_object_get(job, "loss_is_non_finite"));
}

/* The coordinator of an elastic job is the server that has done most steps. In a tie, it is the one
 * with live workers, or else with the newest checkpoint. After a failover, it has no checkpoint.
 * Of a finished job, only the last coordinator knows the loss. */
static bool job_is_better(const json_t *job, const json_t *known)
{
    static const char *const keys[] = {"step", "live_workers", "checkpoint_step"};
    for (size_t i = 0; i < sizeof keys / sizeof *keys; i++) {
        const json_t *a = json_object_get(job, keys[i]), *b = json_object_get(known, keys[i]);
        if ((a == NULL) != (b == NULL) || json_integer_value(a) != json_integer_value(b))
            return b == NULL || (a != NULL && json_integer_value(a) > json_integer_value(b));
    }
    if (has_loss(job) != has_loss(known))
        return has_loss(job);
    return job_rank(job) < job_rank(known);
}

/* Returns the answer that now describes both. */
static json_t *join_parts(json_t *job, json_t *known)
{
    json_t *main = job_is_better(job, known) ? job : known;
    const json_t *other = main == job ? known : job;
    json_t *waiting = json_object_get(main, "waiting_parts");
    if (waiting != NULL)
        json_array_extend(waiting, json_object_get(other, "waiting_parts"));
    else
        copy_member(main, other, "waiting_parts");
    return main;
}

void job_add(json_t *found, json_t *job, bool parts)
{
    char key[600];
    snprintf(key, sizeof key, "%s/%s", member_text(job, "name"),
             parts ? member_text(job, "part") : "");
    json_t *known = json_object_get(found, key);
    if (known != NULL && is_spread_job(job) && is_spread_job(known))
        job = join_shares(job, known);
    else if (known != NULL)
        job = join_parts(job, known);
    json_object_set(found, key, job);
}
