/* Makes one job of what several servers say about it over HTTP: about their shares of a spread job,
 * or about their parts of any other job. */
#pragma once

#include "output.h"

/* Adds a server's answer about a job to the object `found`, and may change the answer. parts false:
 * the answers about one job become one, which describes its main part. Shares always become one. */
void job_add(json_t *found, json_t *job, bool parts);

/* The last of the rounds in an answer of /v1/jobs/NAME. */
const json_t *job_open_round(const json_t *job);

bool is_spread_job(const json_t *job);

/* The number of a spread job's shares that no answer has described. */
long long job_unseen_shares(const json_t *job);

/* Call it before job_add(), so that a spread job can name its slowest server. */
void job_note_server(json_t *job, const char *address);
