/* Tests store/store.c, folders.c. */
/* A core that continues from a state directory, and directories that cannot be used. */
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "core_rig.h"
#include "folder.h"
#include "store/disk_store.h"

enum {
    TENSOR_BYTES = 64 << 20
};

static const struct store_config config = {.memory_bytes = TENSOR_BYTES};

/* Returns what the new core has got from the directory. */
static struct store_summary begin(struct rig *rig, const char *path)
{
    struct error error;
    struct store_summary summary;
    rig_init_stored(rig, rig_config_of(TENSOR_BYTES / 2), store_new(path, &config));
    assert_int_equal(store_open(rig->store, path, 0, &error), CODE_OK);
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
    assert_true(disk_store_write(rig.store, &all));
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

static void assert_refused(const char *path, const char *why)
{
    struct error error;
    struct store_summary summary;
    struct rig rig;
    rig_init_stored(&rig, rig_config_of(TENSOR_BYTES / 2), store_new(path, &config));
    enum code code = store_open(rig.store, path, 0, &error);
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
    struct store *store = store_new(f->path, &config);
    char text[64];
    assert_refused("/proc/self", "which is not a file of gradfoldd");
    assert_refused("/proc/gradfold/state", "cannot create it");
    assert_int_equal(store_open(store, f->path, 0, &error), CODE_OK);
    snprintf(text, sizeof text, "another gradfoldd uses it (process %d)", (int)getpid());
    assert_refused(f->path, text);
    store_free(store);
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
    format += 3;
    assert_int_equal(pwrite(fd, &format, 1, 8), 1);
    assert_refused(f->path, "its format is 13, and this gradfoldd reads no newer format than 12");
    assert_int_equal(pwrite(fd, &(unsigned char){9}, 1, 8), 1);
    assert_refused(f->path, "its format is 9, and this gradfoldd reads no older format than 10");
    format -= 3;
    assert_int_equal(pwrite(fd, &format, 1, 8), 1);
    open_and_write(f->path, 2);
    close(fd);
    fd = openat(f->fd, "log", O_RDWR);
    assert_int_equal(pwrite(fd, "damaged!", 8, 16), 8);
    assert_refused(f->path, "the head of the log is damaged");
    assert_refused(f->path, "the head of the log is damaged"); /* it is still there */
    assert_int_equal(pwrite(fd, "PK", 2, 0), 2);
    assert_refused(f->path, "was not written by gradfoldd");
    close(fd);
}

static void the_boot_id_of_an_earlier_server_costs_no_job(void **state)
{
    const struct folder *f = *state;
    open_and_write(f->path, 1);
    int fd = openat(f->fd, "boot", O_CREAT | O_WRONLY, 0600);
    assert_int_equal(write(fd, "other", 5), 5);
    close(fd);
    open_and_write(f->path, 2);
    assert_int_not_equal(faccessat(f->fd, "boot", F_OK, 0), 0);
}

static void files_that_a_kill_leaves_behind_cost_no_job(void **state)
{
    const struct folder *f = *state;
    struct rig rig;
    open_and_write(f->path, 1);
    close(openat(f->fd, "history.new", O_CREAT | O_WRONLY, 0600));
    close(openat(f->fd, "log.new", O_CREAT | O_WRONLY, 0600));
    assert_int_equal(begin(&rig, f->path).jobs, 1);
    rig_free(&rig);
}

int main(void)
{
#define STORE_TEST(test) cmocka_unit_test_setup_teardown(test, folder_setup, folder_teardown)
    const struct CMUnitTest tests[] = {
        STORE_TEST(a_new_core_gets_what_was_written),
        STORE_TEST(directories_that_cannot_be_used_are_refused),
        STORE_TEST(logs_of_other_versions_are_refused),
        STORE_TEST(the_boot_id_of_an_earlier_server_costs_no_job),
        STORE_TEST(files_that_a_kill_leaves_behind_cost_no_job),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
