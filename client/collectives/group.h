/* The ranks of a communicator. The ranks of one machine are one worker of the servers. Their first
 * one is the machine's leader, and the others are its followers. A group never changes. */
#pragma once

#include "collectives/sizes.h"
#include "gradfold/communicator.h"

struct group_rank {
    uint32_t id;
    uint32_t machine;
    uint32_t worker;
    bool is_leader;
    char host[65]; /* "": unknown */
};

struct comm_group {
    char job[PART_NAME_BYTES];
    char name[COMM_NAME_MAX + 1];
    uint32_t rank;
    uint32_t size;
    uint32_t workers;
    uint32_t worker;     /* the worker to which this rank belongs */
    uint32_t leader;     /* the rank that leads this machine */
    uint32_t local_size; /* ranks on this machine */
    struct group_rank *ranks;
};

/* A string builder for error messages. Text that does not fit is truncated. */
struct words {
    char text[GF_ERROR_MESSAGE_MAX];
};

void words_add(struct words *words, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Call group_free() in any case. */
gf_code group_init(struct comm_group *group, const gf_comm_options *options, gf_error *error);
void group_free(struct comm_group *group);

/* Is this a rank of this machine, or GF_ALL_RANKS? */
bool group_is_local(const struct comm_group *group, uint32_t rank);

/* Adds "rank 1 on alpha". */
void group_name_rank(const struct comm_group *group, uint32_t rank, struct words *words);

/* Adds "rank 0 or 1 on alpha": a server cannot tell which rank of a machine is missing. */
void group_name_worker(const struct comm_group *group, uint32_t worker, struct words *words);

/* Can the text be a part of the name of a job's part? */
bool group_is_name(const char *text, size_t bytes_max);
