/* Makes one job of what several servers say about it over HTTP: about their shares of a spread job,
 * or about their parts of any other job. */
#pragma once

#include "http_client.h"

/* Adds a server's answer about a job to the object `found`, and may change the answer. parts false:
 * the answers about one job become one, which describes its main part. Shares always become one. */
void job_add(json_t *found, json_t *job, bool parts);

/* The last of the rounds in an answer of /v1/jobs/NAME. */
const json_t *job_open_round(const json_t *job);

bool is_spread_job(const json_t *job);

/* The number of a spread job's shares that no answer has described. */
long long job_unseen_shares(const json_t *job);

/* Call it before job_add(), so that a spread job can name its servers. */
void job_note_server(json_t *job, const char *address);

/* Call it after the last job_add(). If a spread job lacks shares, lists the user's servers that have
 * shown none. NULL is allowed. */
void job_note_absent_servers(json_t *job, const struct http_clients *http);

/* The job lacks a share, although the user has named enough servers. */
bool job_lacks_server(const json_t *job);
