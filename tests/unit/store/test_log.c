/* Tests state_log.c, entry.c. */
/* The log of a state directory, also when it is damaged. */
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "folder.h"

static void write_records(struct state_log *log, const struct list *all)
{
    struct entry_room room = state_log_room(log);
    list_each (link, all)
        entry_write(&room, list_entry(link, struct record, link));
    assert_false(room.full);
    state_log_commit(log, &room);
}

/* A log with the sample records of job 1. */
static void make_log(struct state_log *log)
{
    struct record records[SAMPLES];
    struct list all;
    struct error error;
    sample_records(records, &all, 1);
    assert_int_equal(state_log_create(log, STATE_LOG_BYTES_MAX, &error), CODE_OK);
    write_records(log, &all);
}

/* Returns the first entry after NULL, and NULL after the last one. */
static const struct entry *next_entry(const struct state_log *log, const struct entry *entry)
{
    const char *start = (const char *)log->head;
    const char *at =
        entry == NULL ? start + STATE_LOG_HEAD_BYTES : (const char *)entry + entry->bytes;
    return at == start + log->head->end ? NULL : (const void *)at;
}

static void records_come_back_as_they_were_written(void **state)
{
    struct state_log log;
    (void)state;
    struct record records[SAMPLES], record;
    struct arena scratch;
    struct list all;
    unsigned n = 0;
    make_log(&log);
    sample_records(records, &all, 1);
    arena_init(&scratch, 1 << 20);
    for (const struct entry *e = NULL; (e = next_entry(&log, e)) != NULL; n++) {
        assert_null(entry_read(e, &scratch, &record));
        assert_int_equal(record.kind, records[n].kind);
        assert_int_equal(record.round, records[n].round);
        if (record.kind == RECORD_PART) {
            assert_string_equal(record.spec->job, "job1");
            assert_int_equal(record.spec->round_bytes, SAMPLE_ROUND_BYTES);
            assert_string_equal(record.spec->nodes[0].name, "w");
            assert_int_equal(record.spec->nodes[0].shape[0], SAMPLE_ELEMENTS);
        } else if (record.kind == RECORD_PUSH) {
            assert_int_equal(record.push.key.sequence, records[n].push.key.sequence);
            assert_int_equal(record.push.key.digest.final, records[n].push.key.digest.final);
            assert_memory_equal(record.push.body, records[n].push.body,
                                SAMPLE_ELEMENTS * sizeof(float));
            free(record.push.body);
        } else if (record.kind == RECORD_SUMS) {
            assert_int_equal(record.sums.nodes[0].contributions, 1);
            assert_memory_equal(record.sums.data, records[n].sums.data, record.sums.bytes);
            free(record.sums.data);
        }
    }
    assert_int_equal(n, SAMPLES);
    arena_free(&scratch);
    state_log_close(&log);
}

static uint32_t any_number(uint64_t *count)
{
    ++*count;
    return (uint32_t)XXH3_64bits(count, sizeof *count);
}

/* Random contents must neither crash the reader nor read behind the entry. */
static void entries_with_any_contents_are_read_safely(void **state)
{
    struct state_log log;
    struct record record;
    uint32_t retain_rounds, world_size;
    struct arena scratch;
    (void)state;
    make_log(&log);
    arena_init(&scratch, 1 << 20);
    uint64_t count = 0;
    for (const struct entry *e = NULL; (e = next_entry(&log, e)) != NULL;) {
        for (unsigned i = 0; i < 20000; i++) {
            /* Exactly as long as the entry, so that the sanitizer finds each byte too many. */
            uint32_t bytes = i % 3 > 0 ? e->bytes : sizeof *e + any_number(&count) % 40 / 8 * 8;
            struct entry *copy = malloc(bytes);
            memcpy(copy, e, bytes < e->bytes ? bytes : e->bytes);
            copy->bytes = bytes;
            for (uint32_t n = any_number(&count) % 4; n > 0; n--) {
                uint32_t at = (any_number(&count) % (bytes < 200 ? bytes - 4 : 196)) + 4;
                ((unsigned char *)copy)[at] =
                    (unsigned char)(any_number(&count) % 3 ? any_number(&count) : 0xff);
            }
            bool good = entry_read(copy, &scratch, &record) == NULL;
            if (good && record_kind_has_body(record.kind) && record.push.n_terms > 0 &&
                record.push.key.digest.body_bytes > PUSH_INLINE_BYTES)
                free(record.push.body);
            if (good && (record.kind == RECORD_SUMS || record.kind == RECORD_RESIDUALS))
                free(record.sums.data);
            entry_part_sizes(copy, &retain_rounds, &world_size);
            entry_job(copy);
            unsigned char again[4096];
            struct entry_room room = {.at = again, .end = again + sizeof again};
            entry_copy(&room, copy, 0, true);
            free(copy);
            arena_reset(&scratch);
        }
    }
    arena_free(&scratch);
    state_log_close(&log);
}

static void a_copy_has_only_what_a_new_core_needs(void **state)
{
    struct state_log log, copy;
    struct error error;
    struct record records[SAMPLES];
    struct list all;
    (void)state;
    make_log(&log);
    sample_records(records, &all, 2);
    write_records(&log, &all);
    struct record gone = {.kind = RECORD_GONE, .part = 1};
    struct record closing = {.kind = RECORD_CLOSING, .part = 2, .round = 1};
    struct record sums = {.kind = RECORD_SUMS, .part = 2, .round = 1};
    list_init(&all);
    list_append(&all, &gone.link);
    list_append(&all, &closing.link);
    list_append(&all, &sums.link);
    write_records(&log, &all);
    assert_int_equal(state_log_create(&copy, STATE_LOG_BYTES_MAX, &error), CODE_OK);
    assert_int_equal(state_log_copy(&log, &copy, &error), CODE_OK);
    /* Round 0 is retired: only the final push stays, without its body. */
    static const struct {
        enum record_kind kind;
        uint64_t round;
    } expected[] = {{RECORD_PART, 1}, {RECORD_PUSH, 0},    {RECORD_PUSH, 1},
                    {RECORD_PUSH, 1}, {RECORD_CLOSING, 1}, {RECORD_SUMS, 1}};
    unsigned n = 0;
    for (const struct entry *e = NULL; (e = next_entry(&copy, e)) != NULL; n++) {
        assert_int_equal(e->kind, expected[n].kind);
        assert_int_equal(e->part, 2);
        assert_int_equal(e->round, expected[n].round);
        assert_int_equal(e->bytes > 200, e->kind == RECORD_PUSH && e->round == 1);
    }
    assert_int_equal(n, sizeof expected / sizeof *expected);
    state_log_close(&log);
    state_log_close(&copy);
}

static void a_copy_has_the_newest_reservation_of_each_living_part(void **state)
{
    struct state_log log, copy;
    struct error error;
    struct record records[SAMPLES], record;
    struct list all;
    (void)state;
    make_log(&log);
    sample_records(records, &all, 2);
    struct record more[] = {{.kind = RECORD_RESERVATION, .part = 1, .reservation = {.sums = 9}},
                            {.kind = RECORD_RESERVATION, .part = 2, .reservation = {.sums = 8}},
                            {.kind = RECORD_RESERVATION, .part = 2, .reservation = {1, 2, 3, 4, 5}},
                            {.kind = RECORD_GONE, .part = 1},
                            {.kind = RECORD_CLOSING, .part = 2, .round = 1},
                            {.kind = RECORD_SUMS, .part = 2, .round = 1}}; /* retires round 0 */
    for (size_t i = 0; i < sizeof more / sizeof *more; i++)
        list_append(&all, &more[i].link);
    write_records(&log, &all);
    assert_int_equal(state_log_create(&copy, STATE_LOG_BYTES_MAX, &error), CODE_OK);
    assert_int_equal(state_log_copy(&log, &copy, &error), CODE_OK);
    unsigned n = 0;
    for (const struct entry *e = NULL; (e = next_entry(&copy, e)) != NULL;) {
        if (e->kind != RECORD_RESERVATION)
            continue;
        assert_null(entry_read(e, NULL, &record));
        assert_int_equal(record.part, 2);
        assert_memory_equal(&record.reservation, &more[2].reservation, sizeof record.reservation);
        n++;
    }
    assert_int_equal(n, 1);
    state_log_close(&log);
    state_log_close(&copy);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(records_come_back_as_they_were_written),
        cmocka_unit_test(entries_with_any_contents_are_read_safely),
        cmocka_unit_test(a_copy_has_only_what_a_new_core_needs),
        cmocka_unit_test(a_copy_has_the_newest_reservation_of_each_living_part),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
