#include "joined_job.h"

/* A server is slow if workers wait so much longer for it than for most others. */
constexpr long long SLOW_FACTOR = 2;
constexpr long long SLOW_EXCESS_MS = 50;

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

static bool delays_more(const json_t *job, const json_t *other)
{
    const json_t *a = slowest_share(job), *b = slowest_share(other);
    if (member_integer(a, "wait_ms") != member_integer(b, "wait_ms"))
        return member_integer(a, "wait_ms") > member_integer(b, "wait_ms");
    return member_integer(a, "exchange_ms") > member_integer(b, "exchange_ms");
}

/* Of two middle numbers, the lower one. */
static long long median_of_list(const json_t *list)
{
    const size_t n = json_array_size(list);
    long long median = 0;
    for (size_t i = 0; i < n; i++) {
        const long long number = json_integer_value(json_array_get(list, i));
        size_t n_lower = 0;
        for (size_t k = 0; k < n; k++)
            n_lower += json_integer_value(json_array_get(list, k)) < number;
        if (n_lower <= (n - 1) / 2 && number > median)
            median = number;
    }
    return median;
}

static void join_waits(json_t *job, const json_t *other)
{
    json_t *spread = json_object_get(job, "spread");
    json_t *waits = json_object_get(spread, "waits_ms");
    json_array_extend(waits, json_object_get(json_object_get(other, "spread"), "waits_ms"));
    if (delays_more(other, job))
        copy_member(spread, json_object_get(other, "spread"), "slowest");
    json_t *slowest = slowest_share(job);
    const long long wait_ms = member_integer(slowest, "wait_ms"), usual_ms = median_of_list(waits);
    json_object_set_new(slowest, "usual_wait_ms", json_integer(usual_ms));
    json_object_set_new(
        slowest, "is_slow",
        json_boolean(wait_ms / SLOW_FACTOR >= usual_ms && wait_ms - usual_ms >= SLOW_EXCESS_MS));
}

static bool list_has(const json_t *list, const json_t *value)
{
    for (size_t i = 0; i < json_array_size(list); i++)
        if (json_equal(json_array_get(list, i), value))
            return true;
    return false;
}

/* Appends the elements of a list that the job's list lacks. */
static void merge_lists(json_t *job, const json_t *other, const char *key)
{
    json_t *list = json_object_get(job, key), *more = json_object_get(other, key);
    if (list == nullptr)
        copy_member(job, other, key);
    for (size_t i = 0; list != nullptr && i < json_array_size(more); i++)
        if (!list_has(list, json_array_get(more, i)))
            json_array_append(list, json_array_get(more, i));
}

/* Only a table with raw ids has a capacity, and counts the rows of its own share. */
static void join_tables(json_t *job, const json_t *other)
{
    size_t i;
    json_t *table;
    json_array_foreach(json_object_get(job, "tables"), i, table)
    {
        if (json_object_get(table, "capacity") != nullptr)
            add_member(table, json_array_get(json_object_get(other, "tables"), i), "rows");
    }
    merge_lists(job, other, "full_tables");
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
    join_tables(job, other);
    merge_lists(job, other, "disks");
    /* A restarted server knows of no export, and a failed export may have read only some shares. */
    if (json_object_get(other, "export_age_ms") == nullptr)
        json_object_del(job, "export_age_ms");
    else if (json_object_get(job, "export_age_ms") != nullptr &&
             member_integer(other, "export_age_ms") > member_integer(job, "export_age_ms"))
        copy_member(job, other, "export_age_ms");
    for (size_t i = 0; i < sizeof faults / sizeof *faults; i++)
        if (json_object_get(other, faults[i]) != nullptr)
            copy_member(job, other, faults[i]);
}

void job_note_server(json_t *job, const char *address)
{
    if (!is_spread_job(job))
        return;
    json_auto_t *server = json_string(address);
    json_object_set(json_array_get(held_shares(job), 0), "server", server);
    json_object_set(json_array_get(json_object_get(job, "disks"), 0), "server", server);
    json_object_set(slowest_share(job), "server", server);
    json_object_set_new(json_object_get(job, "spread"), "addresses", json_pack("[O]", server));
}

bool job_lacks_server(const json_t *job)
{
    const json_t *absent = json_object_get(json_object_get(job, "spread"), "servers_without_share");
    return absent != nullptr && (long long)json_array_size(absent) >= job_unseen_shares(job);
}

/* Workers that wait for a missing server look lost to the other servers. */
static void forget_workers(json_t *job)
{
    if (json_object_get(job, "lost_workers") != nullptr)
        json_array_remove(json_object_get(job, "warnings"), 0);
    json_object_del(job, "lost_workers");
    json_object_del(job, "worker_states");
    json_object_del(job, "worker_counts");
}

void job_note_absent_servers(json_t *job, const struct http_clients *http)
{
    json_t *spread = json_object_get(job, "spread");
    if (job_unseen_shares(job) <= 0)
        return;
    json_t *absent = json_array();
    for (const struct http_client *server = http->one; server < http->one + http->n; server++) {
        json_auto_t *address = json_string(server->address);
        if (!server->is_member && !list_has(json_object_get(spread, "addresses"), address))
            json_array_append_new(absent, json_pack("{s:O, s:b}", "address", address, "answers",
                                                    server->error[0] == '\0' || server->not_found));
    }
    json_object_set_new(spread, "servers_without_share", absent);
    if (job_lacks_server(job))
        forget_workers(job);
}

static long long workers_seen(const json_t *job)
{
    long long n = 0;
    const char *state;
    json_t *count;
    json_object_foreach(json_object_get(job, "worker_counts"), state, count)
    {
        n += json_integer_value(count);
    }
    return n;
}

/* Each share sees all workers, unless its server has restarted. So one share speaks for them: that
 * with most warnings, or else with most workers. */
static void join_workers(json_t *job, const json_t *other)
{
    static const char *const keys[] = {"warnings", "lost_workers", "non_finite", "worker_states",
                                       "worker_counts"};
    const size_t n_own = json_array_size(json_object_get(job, "warnings"));
    const size_t n_other = json_array_size(json_object_get(other, "warnings"));
    if (n_other != n_own ? n_other < n_own : workers_seen(other) <= workers_seen(job))
        return;
    for (size_t i = 0; i < sizeof keys / sizeof *keys; i++) {
        json_object_del(job, keys[i]);
        copy_member(job, other, keys[i]);
    }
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
    merge_lists(json_object_get(job, "spread"), json_object_get(other, "spread"), "addresses");
    add_member(job, other, "job_memory_bytes");
    if (json_object_get(other, "pushed_bytes") == NULL)
        json_object_del(job, "pushed_bytes");
    else if (json_object_get(job, "pushed_bytes") != NULL)
        add_member(job, other, "pushed_bytes");
    if (member_integer(other, "number") < member_integer(job, "number")) {
        /* The dashboard charts the nodes of the share with the lowest number. */
        copy_member(job, other, "number");
        copy_member(job, other, "spec");
        copy_member(job, other, "created");
    }
    join_waits(job, other);
    join_workers(job, other);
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
