/* A server starts with any records in its state directory, and refuses those that are wrong.
 *
 * Input: records, each as its kind, job and round (1 byte each), its length (2 bytes) and its
 * contents. */
#include <stdlib.h>
#include <string.h>

#include "core/restore.h"
#include "core_rig.h"
#include "fuzz.h"
#include "memory/pool.h"
#include "store/entry.h"

enum {
    FUZZ_BUDGET = 1 << 20
};

/* Returns a block that is exactly as long as the entry, so that the sanitizer sees a read beyond
 * it. */
static struct entry *take_entry(struct span *in)
{
    struct entry head = {.kind = input_u8(in), .part = input_u8(in), .round = input_u8(in)};
    struct span contents = input_take(in, input_u16(in));
    head.bytes = (uint32_t)(sizeof head + (contents.n + 7) / 8 * 8);
    struct entry *entry = calloc(1, head.bytes);
    must(entry != NULL);
    *entry = head;
    if (contents.n > 0)
        memcpy(entry + 1, contents.at, contents.n);
    return entry;
}

/* There is no file `tensors`. */
static bool needs_file(const struct record *record)
{
    if (record->kind == RECORD_SUMS || record->kind == RECORD_RESIDUALS)
        return record->sums.stored != NULL;
    return record_kind_has_body(record->kind) && record->push.stored != NULL;
}

/* The core does not take over the tensors of a record that it refuses. */
static void free_tensors(const struct record *record)
{
    if (record->kind == RECORD_SUMS || record->kind == RECORD_RESIDUALS)
        pool_free_block(record->sums.data, record->sums.bytes);
    else if (record_kind_has_body(record->kind) &&
             record->push.key.digest.body_bytes > PUSH_INLINE_BYTES)
        pool_free_block(record->push.body, record->push.key.digest.body_bytes);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct span in = {data, n};
    struct arena scratch;
    struct error error = {.code = CODE_OK};
    struct core_config config = rig_config_of(FUZZ_BUDGET);
    struct rig rig;
    config.records = true;
    must(rig_init(&rig, &config));
    arena_init(&scratch, FUZZ_BUDGET);
    while (in.n > 0 && error.code == CODE_OK) {
        struct record record;
        struct entry *entry = take_entry(&in);
        if (entry_read(entry, &scratch, &record) == NULL && !needs_file(&record)) {
            if (record.kind == RECORD_SUMS)
                record.sums.fold_again = record.sums.nodes == NULL;
            if (core_restore(rig.core, &record, 0, &error) != CODE_OK)
                free_tensors(&record);
        }
        free(entry);
        arena_reset(&scratch);
    }
    if (error.code == CODE_OK)
        (void)!core_end_restore(rig.core, 0, &error);
    arena_free(&scratch);
    rig_free(&rig);
    return 0;
}
