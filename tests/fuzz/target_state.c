/* A server starts with any records in its state directory, and refuses those that are wrong.
 *
 * Input: records, each as its kind, job and round (1 byte each), its length (2 bytes) and its
 * contents. The hash of each record is right, so that the reader sees the contents. */
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "core_rig.h"
#include "fuzz.h"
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
    entry->hash = XXH3_64bits_withSeed(&entry->bytes, entry->bytes - sizeof entry->hash, 0);
    must(entry_is_valid(entry, (unsigned char *)entry + entry->bytes, 0));
    return entry;
}

/* The core does not take over the tensors of a record that it refuses. */
static void free_tensors(const struct record *record)
{
    if (record->kind == RECORD_SUMS || record->kind == RECORD_RESTS)
        free(record->sums.data);
    else if (record->kind == RECORD_PUSH && record->push.n_terms > 0 &&
             record->push.key.print.body_bytes > PUSH_INLINE_BYTES)
        free(record->push.body);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct span in = {data, n};
    struct arena scratch;
    struct error error = {.code = CODE_OK};
    struct area *area = area_new();
    struct core_config config = rig_config_of(FUZZ_BUDGET);
    struct rig rig;
    config.records = true;
    config.area = area;
    must(area != NULL && rig_init(&rig, &config));
    arena_init(&scratch, FUZZ_BUDGET);
    while (in.n > 0 && error.code == CODE_OK) {
        struct record record;
        uint64_t offset;
        struct entry *entry = take_entry(&in);
        bool complete = entry_segment(entry, &offset) == 0; /* there are no files */
        if (complete && entry_read(entry, area, &scratch, &record) == NULL &&
            core_restore(rig.core, &record, 0, &error) != CODE_OK)
            free_tensors(&record);
        free(entry);
        arena_reset(&scratch);
    }
    if (error.code == CODE_OK)
        (void)!core_end_restore(rig.core, 0, &error);
    arena_free(&scratch);
    rig_free(&rig);
    area_free(area);
    return 0;
}
