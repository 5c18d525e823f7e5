/* The request CreateJob: creates a part, or checks that the existing part has the same spec. */
#pragma once

#include "core/core.h"

void jobs_create(struct core *core, const struct event *event, struct update *update,
                 struct reply *reply);
