/* Pushes. The header is made once, so that a repeated push has the same key. */
#pragma once

#include "lib/client.h"

/* Makes a request that is not submitted yet. learns_id: the handle remembers the job that answers.
 * *request is set on success only. */
gf_code push_request_new(gf_client *client, const gf_push_args *args, bool learns_id,
                         struct request **request, gf_error *error);

void push_result(const struct request *request, gf_push_result *result);
