/* The request Push: validates its header before the body is read. */
#pragma once

#include "core/core.h"

void push_offer(struct core *core, const struct event *event, struct update *update);
