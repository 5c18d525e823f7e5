/* Finds the parts or shares of one job on all servers of --server, before a command acts on it. */
#pragma once

#include "command.h"

/* Sets *parts to a list of the answers of /v1/jobs/NAME?part=PART, which the caller frees after each
 * result. If the job has named parts, fails if a server does not answer, because it may have one.
 * Prints its error, which begins with "cannot VERB". client: waits for a server that restarts. */
enum exit_status job_parts_read(const struct command_line *line, gf_client *client,
                                const char *verb, const char *job, json_t **parts);

/* Does any server have a part of the job with a name? The library does not find such a job if the
 * numbers of its parts do not begin at 0. Prints nothing about servers that fail. */
bool job_has_named_parts(const struct command_line *line, const char *job);

struct share_count {
    long long all;    /* the shares that the job was created with; 0: no server has a share */
    long long found;  /* the shares on those servers of the list that answer */
    long long listed; /* the servers of the list */
};

/* Prints nothing about servers that fail. */
struct share_count job_count_shares(const struct command_line *line, const char *job);
