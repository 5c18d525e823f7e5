#include "collectives/group.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "link/report.h"

void words_add(struct words *words, const char *format, ...)
{
    const size_t used = strlen(words->text);
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(words->text + used, sizeof words->text - used, format, arguments);
    va_end(arguments);
}

bool group_is_name(const char *text, size_t bytes_max)
{
    const char *allowed = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-";
    const size_t bytes = text != NULL ? strspn(text, allowed) : 0;
    return bytes > 0 && bytes <= bytes_max && text[bytes] == '\0';
}

static gf_code group_check(const gf_comm_options *options, gf_error *error)
{
    if (options->world_size > GF_RANKS_MAX || options->rank >= options->world_size)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot be rank %" PRIu32 " of %" PRIu32
                      ": a rank must be below the world size, which is at most %d",
                      options->rank, options->world_size, GF_RANKS_MAX);
    if (!group_is_name(options->job, PART_NAME_BYTES - 1) ||
        !group_is_name(options->name, COMM_NAME_MAX) ||
        (options->parent != NULL && !group_is_name(options->parent, COMM_NAME_MAX)))
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot use the job or the name: a name has 1 to %d of the characters "
                      "A-Z a-z 0-9 . _ -",
                      COMM_NAME_MAX);
    return GF_OK;
}

static void group_add(struct comm_group *group, uint32_t rank, const gf_comm_rank *given)
{
    struct group_rank *entry = &group->ranks[rank];
    *entry = (struct group_rank){.id = given->id, .machine = given->machine};
    snprintf(entry->host, sizeof entry->host, "%s", given->host != NULL ? given->host : "");
    uint32_t first = 0;
    while (group->ranks[first].machine != entry->machine)
        first++;
    entry->is_leader = first == rank;
    entry->worker = entry->is_leader ? group->workers++ : group->ranks[first].worker;
    if (rank == group->rank) {
        group->worker = entry->worker;
        group->leader = first;
    }
}

gf_code group_init(struct comm_group *group, const gf_comm_options *options, gf_error *error)
{
    *group = (struct comm_group){.rank = options->rank, .size = options->world_size};
    gf_code code = group_check(options, error);
    if (code != GF_OK)
        return code;
    snprintf(group->job, sizeof group->job, "%s", options->job);
    snprintf(group->name, sizeof group->name, "%s", options->name);
    group->ranks = calloc(group->size, sizeof *group->ranks);
    if (group->ranks == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the ranks");
    for (uint32_t rank = 0; rank < group->size; rank++) {
        const gf_comm_rank alone = {.machine = rank, .id = rank};
        group_add(group, rank, options->ranks != NULL ? &options->ranks[rank] : &alone);
    }
    for (uint32_t rank = 0; rank < group->size; rank++)
        group->local_size += group_is_local(group, rank);
    return GF_OK;
}

void group_free(struct comm_group *group)
{
    free(group->ranks);
}

bool group_is_local(const struct comm_group *group, uint32_t rank)
{
    return rank == GF_ALL_RANKS || group->ranks[rank].worker == group->worker;
}

static void name_host(const struct group_rank *entry, struct words *words)
{
    if (entry->host[0] != '\0')
        words_add(words, " on %s", entry->host);
}

void group_name_rank(const struct comm_group *group, uint32_t rank, struct words *words)
{
    words_add(words, "rank %" PRIu32, group->ranks[rank].id);
    name_host(&group->ranks[rank], words);
}

void group_name_worker(const struct comm_group *group, uint32_t worker, struct words *words)
{
    const struct group_rank *last = NULL;
    for (uint32_t rank = 0; rank < group->size; rank++) {
        if (group->ranks[rank].worker == worker) {
            words_add(words, "%s%" PRIu32, last == NULL ? "rank " : " or ", group->ranks[rank].id);
            last = &group->ranks[rank];
        }
    }
    if (last != NULL)
        name_host(last, words);
}
