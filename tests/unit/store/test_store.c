/* Tests store/store.c, memory_store.c, area.c, folders.c. */
/* A core that continues from a state directory, and directories that cannot be used. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/pool.h"
#include "core_rig.h"
#include "folder.h"
#include "store/store.h"

enum {
    TENSOR_BYTES = 64 << 20
};

/* Returns what the new core has got from the directory. */
static struct store_summary begin(struct rig *rig, const char *path)
{
    struct error error;
    struct store_summary summary;
    rig_init_stored(rig, rig_config_of(TENSOR_BYTES / 2), store_new(path));
    assert_int_equal(store_open(rig->store, path, TENSOR_BYTES, 0, &error), CODE_OK);
    assert_int_equal(store_restore(rig->store, rig->core, 0, &summary, &error), CODE_OK);
    return summary;
}

static void open_and_write(const char *path, uint64_t job)
{
    struct record records[SAMPLES];
    struct list all;
    struct rig rig;
    begin(&rig, path);
    sample_records(records, &all, job);
    assert_true(store_write(rig.store, &all));
    rig_free(&rig);
}

static void a_new_core_gets_what_was_written(void **state)
{
    const struct folder *f = *state;
    struct rig rig;
    open_and_write(f->path, 1);
    open_and_write(f->path, 2);
    const struct store_summary summary = begin(&rig, f->path);
    assert_int_equal(summary.jobs, 2);
    assert_int_equal(summary.pushes, 4);
    assert_int_equal(summary.push_bytes, 4 * SAMPLE_ELEMENTS * sizeof(float));
    rig_free(&rig);
}

/* A server that is killed leaves the log as it is. Another one copies it when it stops. */
static void a_new_job_does_not_get_the_number_of_a_deleted_one(void **state)
{
    const struct folder *f = *state;
    struct record records[SAMPLES];
    struct record gone = {.kind = RECORD_GONE, .part = 1};
    struct list all;
    struct update update;
    struct rig rig;
    begin(&rig, f->path);
    sample_records(records, &all, 1);
    list_append(&all, &gone.link);
    assert_true(store_write(rig.store, &all));
    assert_int_equal(linkat(f->fd, "log", f->fd, "killed", 0), 0);
    rig_free(&rig);
    assert_int_equal(renameat(f->fd, "killed", f->fd, "log"), 0);

    const struct store_summary summary = begin(&rig, f->path);
    assert_int_equal(summary.jobs, 0);
    rig_decide(&rig,
               (struct event){.kind = EVENT_CREATE_JOB, .peer = rig.peers, .spec = records[0].spec},
               &update);
    assert_int_equal(list_entry(list_first(&update.records), struct record, link)->part, 2);
    rig_free(&rig);
}

static uint64_t bytes_of(const struct folder *f, const char *name)
{
    struct stat file;
    return fstatat(f->fd, name, &file, 0) == 0 ? (uint64_t)file.st_blocks * 512 : 0;
}

/* A log that is written many times over is copied, and stays short. The copies take turns in the
 * same memory, which is free when the server has ended. */
static void a_log_that_grows_is_renewed(void **state)
{
    const struct folder *f = *state;
    struct record records[SAMPLES];
    struct list all;
    struct rig rig;
    begin(&rig, f->path);
    for (uint64_t job = 1; job < 60000; job++) {
        struct record gone = {.kind = RECORD_GONE, .part = job};
        sample_records(records, &all, job);
        list_append(&all, &gone.link);
        assert_true(store_write(rig.store, &all));
    }
    assert_in_range(bytes_of(f, "log") + bytes_of(f, "log.new"), 1, 90 << 20);
    rig_free(&rig);
    assert_in_range(bytes_of(f, "log"), 1, 1 << 20);
    assert_int_equal(faccessat(f->fd, "log.new", F_OK, 0), -1);
}

/* A server that is killed leaves the file in which it has made copies of the log. */
static void the_copy_of_a_killed_server_is_removed(void **state)
{
    const struct folder *f = *state;
    struct rig rig;
    open_and_write(f->path, 1);
    close(openat(f->fd, "log.new", O_CREAT | O_WRONLY, 0600));
    const struct store_summary summary = begin(&rig, f->path);
    assert_int_equal(summary.jobs, 1);
    assert_int_equal(faccessat(f->fd, "log.new", F_OK, 0), -1);
    rig_free(&rig);
}

/* The store reserves more memory until the record fits. */
static void a_record_can_need_more_memory_than_the_log_has(void **state)
{
    enum {
        MANY = 200000
    };
    const struct folder *f = *state;
    struct list all;
    struct node_spec *nodes = calloc(MANY, sizeof *nodes);
    struct part_spec spec = {.job = "large", .name = "", .nodes = nodes, .n_nodes = MANY};
    struct record record = {.kind = RECORD_PART, .part = 1, .spec = &spec};
    struct rig rig;
    begin(&rig, f->path);
    for (size_t i = 0; i < MANY; i++)
        nodes[i].name = "";
    list_init(&all);
    list_append(&all, &record.link);
    assert_true(store_write(rig.store, &all));
    rig_free(&rig);
    free(nodes);
}

/* The core has asked for the room once, and relies on it until its rounds have ended. */
static void a_renewed_log_keeps_the_room_for_the_end_of_rounds(void **state)
{
    enum {
        ROOM = 100 << 20
    };
    const struct folder *f = *state;
    struct record records[SAMPLES];
    struct list all;
    struct stat old, new;
    struct rig rig;
    begin(&rig, f->path);
    assert_true(rig.store->calls->has_room(rig.store, ROOM));
    assert_int_equal(fstatat(f->fd, "log", &old, 0), 0);
    uint64_t job = 0;
    do {
        struct record gone = {.kind = RECORD_GONE, .part = ++job};
        sample_records(records, &all, job);
        list_append(&all, &gone.link);
        assert_true(store_write(rig.store, &all));
        assert_int_equal(fstatat(f->fd, "log", &new, 0), 0);
    } while (new.st_ino == old.st_ino);
    assert_true(new.st_blocks * 512 > 80 << 20); /* 16 MiB of the room are written */
    rig_free(&rig);
    assert_int_equal(fstatat(f->fd, "log", &new, 0), 0);
    assert_true(new.st_blocks * 512 <= 1 << 20);
}

static void assert_refused(const char *path, const char *why)
{
    struct error error;
    struct store_summary summary;
    struct rig rig;
    rig_init_stored(&rig, rig_config_of(TENSOR_BYTES / 2), store_new(path));
    enum code code = store_open(rig.store, path, TENSOR_BYTES, 0, &error);
    if (code == CODE_OK)
        code = store_restore(rig.store, rig.core, 0, &summary, &error);
    assert_int_not_equal(code, CODE_OK);
    if (strstr(error.message, why) == NULL)
        fail_msg("'%s' does not contain '%s'", error.message, why);
    rig_free(&rig);
}

static void directories_that_cannot_be_used_are_refused(void **state)
{
    const struct folder *f = *state;
    struct error error;
    struct store *store = store_new(f->path);
    char text[64];
    assert_refused("/proc/self", "which is not a file of gradfoldd");
    assert_refused("/proc/gradfold/state", "cannot create it");
    assert_int_equal(store_open(store, f->path, TENSOR_BYTES, 0, &error), CODE_OK);
    snprintf(text, sizeof text, "another gradfoldd uses it (process %d)", (int)getpid());
    assert_refused(f->path, text);
    store_free(store, false);
    assert_int_equal(chmod(f->path, 0777), 0);
    assert_refused(f->path, "other users can write to it");
    assert_int_equal(chmod(f->path, 0700), 0);
    close(openat(f->fd, "notes.txt", O_CREAT | O_WRONLY, 0600));
    assert_refused(f->path, "'notes.txt'");
}

/* The log stays as it is, so that the right version can still read it. */
static void logs_of_other_versions_are_refused(void **state)
{
    const struct folder *f = *state;
    unsigned char format = 0;
    open_and_write(f->path, 1);
    int fd = openat(f->fd, "log", O_RDWR);
    assert_int_equal(pread(fd, &format, 1, 8), 1);
    format++;
    assert_int_equal(pwrite(fd, &format, 1, 8), 1);
    assert_refused(f->path, "its format is 8, and this gradfoldd reads only format 7");
    format--;
    assert_int_equal(pwrite(fd, &format, 1, 8), 1);
    open_and_write(f->path, 2);
    close(fd);
    fd = openat(f->fd, "log", O_RDWR);
    assert_int_equal(pwrite(fd, "\1", 1, 100), 1);
    assert_refused(f->path, "the log is damaged at byte 64");
    assert_refused(f->path, "the log is damaged at byte 64"); /* it is still there */
    assert_int_equal(pwrite(fd, "PK", 2, 0), 2);
    assert_refused(f->path, "is not one of gradfoldd");
    close(fd);
}

/* The log is copied when the server stops. */
static void a_log_that_cannot_be_copied_stays(void **state)
{
    const struct folder *f = *state;
    open_and_write(f->path, 1);
    struct rig rig;
    begin(&rig, f->path);
    int fd = openat(f->fd, "log", O_RDWR);
    assert_int_equal(pwrite(fd, "\1", 1, 100), 1);
    close(fd);
    rig_free(&rig);
    assert_refused(f->path, "the log is damaged at byte 64");
}

/* A process can be killed between the return of a block and the record that frees it. */
static void returned_memory_keeps_its_contents_until_it_is_reused(void **state)
{
    const struct folder *f = *state;
    struct error error;
    const uint64_t sizes[] = {70000, 3 << 20};
    int fd = openat(f->fd, "tensors", O_RDWR | O_CREAT, 0600);
    struct area *area = area_new();
    assert_int_equal(area_open(area, fd, TENSOR_BYTES, &error), CODE_OK);
    struct pool *pool = &(struct pool){.max = (7 << 20) + 8192, .area = area};
    for (size_t i = 0; i < 2; i++) {
        unsigned char *block = pool_take(pool, sizes[i]);
        uint64_t offset = area_offset(area, block);
        assert_int_not_equal(offset, AREA_NONE);
        memset(block, 0x5a, sizes[i]);
        pool_give(pool, block, sizes[i]);
        assert_null(pool_take(pool, 9 << 20));
        void *other = pool_take(pool, 7 << 20); /* frees the kept block */
        assert_non_null(other);
        for (uint64_t at = 0; at < sizes[i]; at++)
            assert_int_equal(block[at], 0x5a);
        pool_give(pool, other, 7 << 20);
        assert_null(pool_restore(area, offset, NULL, sizes[i]));
        area_reuse(area);
        assert_int_equal(block[0], 0);
        assert_ptr_equal(pool_restore(area, offset, NULL, sizes[i]), block);
        assert_null(pool_restore(area, offset, NULL, sizes[i]));
    }
    pool_clear(pool);
    area_free(area);
    close(fd);
}

int main(void)
{
#define STORE_TEST(test) cmocka_unit_test_setup_teardown(test, folder_setup, folder_teardown)
    const struct CMUnitTest tests[] = {
        STORE_TEST(a_new_core_gets_what_was_written),
        STORE_TEST(a_new_job_does_not_get_the_number_of_a_deleted_one),
        STORE_TEST(a_log_that_grows_is_renewed),
        STORE_TEST(the_copy_of_a_killed_server_is_removed),
        STORE_TEST(a_record_can_need_more_memory_than_the_log_has),
        STORE_TEST(a_renewed_log_keeps_the_room_for_the_end_of_rounds),
        STORE_TEST(directories_that_cannot_be_used_are_refused),
        STORE_TEST(logs_of_other_versions_are_refused),
        STORE_TEST(a_log_that_cannot_be_copied_stays),
        STORE_TEST(returned_memory_keeps_its_contents_until_it_is_reused),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
