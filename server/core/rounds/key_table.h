/* The key-value store of a part, and the last answer to each writer.
 *
 * Clients put and read these keys: core/requests/kv.c has the rules. They are unrelated to
 * idempotency keys. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/list.h"
#include "base/must.h"

/* All keys that begin with `prefix`. exact: only the key that is equal to it. */
struct key_choice {
    const char *prefix;
    bool exact;
};

struct key_value {
    const char *key;
    const unsigned char *data;
    uint64_t bytes;   /* size of `data` */
    uint64_t version; /* version of the put that gave the key this value */
};

struct put_answer {
    uint64_t writer;
    uint64_t sequence;
    uint64_t version; /* 0: the condition of the put was not met */
};

/* Zeros and list_init(&reads) make an empty table. */
struct key_table {
    struct key_value **values; /* each is followed by its key and data; ascending by key */
    size_t n_values, values_room;
    uint64_t value_bytes;       /* sum of key_value_cost() of all values */
    struct put_answer *answers; /* the writer that has put last is at the end */
    size_t n_answers, answers_room;

    uint64_t version;         /* version of the newest change; 0: there was none */
    uint64_t deleted_version; /* no key was deleted after this version */
    struct list reads;        /* struct waiting_read.link */

    uint64_t generation;     /* `round` of the table's records: see core/record.h */
    uint64_t recorded_bytes; /* size of the records of this generation */
};

/* Places in key_table.values, from `begin` to before `end`. */
struct key_range {
    size_t begin, end;
};

/* Bytes that a value needs in a table. It needs no more in a record. */
uint64_t key_value_cost(const struct key_value *value);

/* Bytes that the values and the answers need. */
uint64_t key_table_bytes(const struct key_table *table);

/* If no key is chosen, the empty range is at the place where the prefix would be. */
struct key_range key_table_find(const struct key_table *table, struct key_choice choice);

/* Copies a value for key_table_insert(), which then cannot fail. NULL: there is no memory. */
MUST_USE struct key_value *key_table_prepare(struct key_table *table,
                                             const struct key_value *value);

/* at: the place of the key, which the table does not have. */
void key_table_insert(struct key_table *table, size_t at, struct key_value *kept);

/* Frees the values. */
void key_table_erase(struct key_table *table, struct key_range range);

/* NULL: the writer has not put, or too many others have put since. */
const struct put_answer *key_table_answer(const struct key_table *table, uint64_t writer);

/* Lets the next key_table_remember() succeed. False: there is no memory. */
MUST_USE bool key_table_prepare_answer(struct key_table *table);

/* Replaces the last answer to the writer. */
void key_table_remember(struct key_table *table, struct put_answer answer);

void key_table_free(struct key_table *table);
