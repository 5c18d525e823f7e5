/* Applies a push to its round. The head of add_grad_all.c describes the stages. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

void push_body_complete(struct core *core, const struct event *event, struct update *update);

/* Commits all pushes of the round's in-place fold. */
void push_commit_in_place(struct core *core, struct update *update, struct round *round,
                          uint64_t now_ms);
