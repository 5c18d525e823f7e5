/* The key-value store of a part. docs/reference/protocol.md has the rules under "Keys".
 *
 * The ranks of a communicator use keys to tell each other who has left, and why. So keys are few
 * and small, and stay in memory. They are unrelated to idempotency keys. */
#pragma once

#include "core/core.h"

void kv_put(struct core *core, const struct event *event, struct reply *reply);
void kv_read(struct core *core, const struct event *event, struct reply *reply);

/* NULL: the part has no such key. */
struct key_value *kv_find(const struct part *part, const char *key);
