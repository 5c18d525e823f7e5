#include "collectives/notices.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/op.h"
#include "link/clock.h"
#include "link/report.h"

#define LOST_KEY "lost"

enum {
    KEY_BYTES = COMM_NAME_MAX + 32,
    CALLS_POLL_MS = 50,
    NAMED_RANKS_MAX = 8
};

static gf_client *main_client(const struct notices *notices)
{
    return notices->shards->list[MAIN_SHARD].control;
}

gf_code notices_init(struct notices *notices, const struct shards *shards, const char *parent,
                     gf_error *error)
{
    *notices = (struct notices){.shards = shards};
    snprintf(notices->owner, sizeof notices->owner, "%s", parent ? parent : shards->group->name);
    snprintf(notices->part, sizeof notices->part, "%s.notices", notices->owner);
    const gf_job_args spec = {.size = sizeof spec,
                              .name = shards->group->job,
                              .world_size = 1,
                              .durability = GF_IN_MEMORY,
                              .retain_rounds = 1,
                              .internal = true,
                              .part = &(gf_part){.name = notices->part}};
    return gf_job_create(main_client(notices), &spec, NULL, error);
}

static gf_code notices_put(const struct notices *notices, const char *key, const char *value)
{
    const gf_key_args put = {.size = sizeof put,
                             .job = notices->shards->group->job,
                             .part = &(gf_part){.name = notices->part},
                             .key = key,
                             .timeout_ms = CONTROL_MS};
    return gf_put(main_client(notices), &put, value, true, NULL); /* the first value stays */
}

/* kind: "left" or "call" */
static gf_code put_of_rank(const struct notices *notices, const char *kind, uint32_t rank,
                           const char *value)
{
    const struct comm_group *group = notices->shards->group;
    char key[KEY_BYTES];
    snprintf(key, sizeof key, "%s/%s/%" PRIu32, group->name, kind, group->ranks[rank].id);
    return notices_put(notices, key, value);
}

/* Reads the keys of one kind. Replaces *keys on success. */
static gf_code read_of_ranks(const struct notices *notices, const char *kind, gf_keys **keys)
{
    char prefix[KEY_BYTES];
    gf_keys *newer = NULL;
    snprintf(prefix, sizeof prefix, "%s/%s/", notices->shards->group->name, kind);
    const gf_key_args read = {.size = sizeof read,
                              .job = notices->shards->group->job,
                              .part = &(gf_part){.name = notices->part},
                              .key = prefix,
                              .timeout_ms = CONTROL_MS};
    const gf_code code = gf_read(main_client(notices), &read, &newer, NULL);
    if (code == GF_OK) {
        gf_keys_free(*keys);
        *keys = newer;
    }
    return code;
}

static const gf_key *find_key(const gf_keys *keys, const char *key)
{
    for (size_t i = 0; i < keys->n; i++)
        if (strcmp(keys->list[i].key, key) == 0)
            return &keys->list[i];
    return NULL;
}

static const gf_key *find_of_rank(const gf_keys *keys, const char *name, const char *kind,
                                  uint32_t id)
{
    char key[KEY_BYTES];
    snprintf(key, sizeof key, "%s/%s/%" PRIu32, name, kind, id);
    return find_key(keys, key);
}

/* Finds the rank that left first, which caused the failure. On the other machines, only the leader
 * is considered. */
static uint32_t first_to_leave(const struct notices *notices, const gf_keys *keys,
                               uint64_t completed)
{
    const struct comm_group *group = notices->shards->group;
    uint32_t first = GF_ALL_RANKS;
    const gf_key *first_key = keys->list + keys->n; /* the list is in the order of the puts */
    for (uint32_t rank = 0; rank < group->size && keys->n > 0; rank++) {
        const struct group_rank *entry = &group->ranks[rank];
        const bool is_needed = group->rank == group->leader
                                   ? entry->is_leader || group_is_local(group, rank)
                                   : rank == group->leader;
        const gf_key *key = find_of_rank(keys, group->name, "left", entry->id);
        if (!is_needed || (key != NULL && strtoull(key->value, NULL, 10) > completed))
            continue;
        if (key == NULL)
            key = find_of_rank(keys, notices->owner, "left", entry->id);
        if (key != NULL && key < first_key) {
            first = rank;
            first_key = key;
        }
    }
    return first;
}

void notices_check(struct notices *notices, uint64_t completed, struct notices_status *status)
{
    const gf_key_args read = {.size = sizeof read,
                              .job = notices->shards->group->job,
                              .part = &(gf_part){.name = notices->part},
                              .timeout_ms = GF_NO_TIMEOUT};
    gf_keys *keys = NULL;
    *status = (struct notices_status){.left_rank = GF_ALL_RANKS};
    if (notices->read != NULL && !gf_op_test(notices->read))
        return;
    if (notices->read != NULL && keys_read_wait(notices->read, &keys, NULL) == GF_NOT_FOUND)
        memcpy(status->lost, notices->shards->list[MAIN_SHARD].address, sizeof status->lost);
    if (keys != NULL) {
        const gf_key *lost = find_key(keys, LOST_KEY);
        if (lost != NULL)
            snprintf(status->lost, sizeof status->lost, "%s", lost->value);
        status->left_rank = first_to_leave(notices, keys, completed);
        gf_keys_free(keys);
    }
    gf_op_free(notices->read);
    notices->read = NULL;
    /* If the read cannot begin, the next check tries again. */
    keys_read_start(main_client(notices), &read, true, &notices->read, NULL);
}

const char *notices_report_loss(struct notices *notices, const char *address)
{
    const bool has_notices = notices_put(notices, LOST_KEY, address) != GF_NOT_FOUND;
    return has_notices ? address : notices->shards->list[MAIN_SHARD].address;
}

void notices_put_call(struct notices *notices, uint32_t rank, const char *description)
{
    put_of_rank(notices, "call", rank, description); /* without the key, the call has no name */
}

static const char *call_of_rank(const struct comm_group *group, const gf_keys *keys, uint32_t rank)
{
    const uint32_t id = group->ranks[rank].id;
    const gf_key *key = keys != NULL ? find_of_rank(keys, group->name, "call", id) : NULL;
    return key != NULL ? key->value : "an unknown call";
}

void notices_name_calls(struct notices *notices, struct words *words)
{
    const struct comm_group *group = notices->shards->group;
    const uint64_t until_ms = clock_now_ms() + 6 * CONTROL_MS;
    gf_keys *keys = NULL;
    while (read_of_ranks(notices, "call", &keys) == GF_OK && keys->n < group->size &&
           clock_now_ms() < until_ms)
        op_pause(main_client(notices), CALLS_POLL_MS);
    for (uint32_t first = 0; first < group->size; first++) {
        const char *call = call_of_rank(group, keys, first);
        size_t callers = 0;
        for (uint32_t rank = 0; rank < group->size && callers <= NAMED_RANKS_MAX; rank++) {
            if (strcmp(call_of_rank(group, keys, rank), call) != 0)
                continue;
            if (rank < first) /* this call is already in the message */
                break;
            if (callers == 0)
                words_add(words, "%s%s by ", first > 0 ? "; " : "", call);
            else
                words_add(words, "%s", callers < NAMED_RANKS_MAX ? ", " : " and others");
            if (callers++ < NAMED_RANKS_MAX)
                group_name_rank(group, rank, words);
        }
    }
    gf_keys_free(keys);
}

/* All requests are in flight together, because a server may be far away. */
static void delete_parts(const struct comm_group *group, const struct shard *shard,
                         const char *kept)
{
    const size_t prefix_bytes = strlen(group->name);
    gf_part part = {.number = shard->number};
    gf_job_names *names = NULL;
    if (gf_job_list_parts(shard->control, group->job, &part, CONTROL_MS, &names, NULL) != GF_OK)
        return;
    const size_t n = names->n_names;
    gf_op **ops = calloc(n + 1, sizeof(gf_op *));
    for (size_t i = 0; ops != NULL && i < n; i++) {
        part.name = names->names[i];
        if (strncmp(part.name, group->name, prefix_bytes) == 0 && part.name[prefix_bytes] == '.' &&
            strcmp(part.name, kept) != 0)
            job_delete_start(shard->control, group->job, &part, CONTROL_MS, &ops[i], NULL);
    }
    for (size_t i = 0; ops != NULL && i < n; i++) {
        if (ops[i] != NULL)
            gf_op_wait(ops[i], NULL); /* a part that stays ends with its job */
        gf_op_free(ops[i]);
    }
    free(ops);
    gf_job_names_free(names);
}

void notices_leave(struct notices *notices, uint64_t completed, const char *kept)
{
    const struct shards *shards = notices->shards;
    char count[24];
    gf_keys *keys = NULL;
    gf_op_free(notices->read);
    notices->read = NULL;
    snprintf(count, sizeof count, "%" PRIu64, completed);
    gf_code code = put_of_rank(notices, "left", shards->group->rank, count);
    if (code == GF_OK)
        code = read_of_ranks(notices, "left", &keys);
    if (code == GF_NOT_FOUND || (code == GF_OK && keys->n == shards->group->size))
        for (size_t i = 0; i < shards->n; i++)
            delete_parts(shards->group, &shards->list[i], kept);
    gf_keys_free(keys);
}
