/* The requests Put and Read of the key-value store. */
#pragma once

#include "base/heap.h"
#include "core/core.h"

/* What the keys of all parts have in common. A step changes at most one table. */
struct kv_state {
    uint64_t version;           /* the newest version of all parts, deleted ones included */
    struct heap read_deadlines; /* struct waiting_read.deadline */
    /* Struct waiting_read.link: answered reads, which the next step frees. */
    struct list answered;
    struct record record; /* RECORD_KEYS of this step */
};

void kv_put(struct core *core, const struct event *event, struct update *update,
            struct reply *reply);
void kv_read(struct core *core, const struct event *event, struct update *update);

/* Answers the reads whose wait is over. */
void kv_tick(struct core *core, struct update *update, uint64_t now_ms);

/* When kv_tick() has something to do. NO_WAKE: never. */
uint64_t kv_wake_ms(const struct core *core);

/* The part whose keys a put may change, and the room for its record. NULL: there is none. */
const struct part *kv_room_needed(const struct core *core, const struct event *event,
                                  uint64_t *bytes);

void kv_refuse_reads(struct core *core, struct update *update, struct part *part, enum code code,
                     const char *why);
void kv_forget_reads(struct core *core, struct peer *peer);
void kv_free_answered(struct core *core);

/* Restores a RECORD_KEYS. False: there is no memory. */
MUST_USE bool key_restore(struct core *core, struct part *part, const struct record *record);
