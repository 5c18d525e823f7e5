/* Tests server/step.c. */
/* The order of a step with a state directory. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include <cmocka.h>

#include "fixture.h"
#include "store/disk_store.h"

/* The linker redirects these calls of the server to this file. */
void __wrap_core_step(struct core *core, const struct event *event, struct update *update);
void __real_core_step(struct core *core, const struct event *event, struct update *update);
bool __wrap_disk_store_write(struct store *store, const struct list *records);
bool __real_disk_store_write(struct store *store, const struct list *records);
bool __wrap_net_reply(struct net *here, const struct reply *reply);
bool __real_net_reply(struct net *here, const struct reply *reply);

static bool written; /* the records of the current step */
static atomic_uint replies, early_replies;

void __wrap_core_step(struct core *core, const struct event *event, struct update *update)
{
    written = false;
    __real_core_step(core, event, update);
}

bool __wrap_disk_store_write(struct store *store, const struct list *records)
{
    written = __real_disk_store_write(store, records);
    return written;
}

bool __wrap_net_reply(struct net *here, const struct reply *reply)
{
    atomic_fetch_add(&replies, 1);
    atomic_fetch_add(&early_replies, !written);
    return __real_net_reply(here, reply);
}

static void start_server(struct fixture *f, char *folder, void **state)
{
    assert_non_null(mkdtemp(folder));
    served_options(&f->served);
    snprintf(f->served.options.state_dir, sizeof f->served.options.state_dir, "%s", folder);
    assert_int_equal(setup_with(f, 0, state), 0);
    wire_create(&f->a, "job", 4, 1);
}

static void remove_folder(const char *folder)
{
    static const char *const names[] = {"/history", "/lock", "/log", "/tensors", ""};
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        char path[64];
        snprintf(path, sizeof path, "%s%s", folder, names[i]);
        assert_int_equal(remove(path), 0);
    }
}

static void a_reply_follows_the_records_of_its_step(void **state)
{
    static struct fixture f;
    char folder[] = "/dev/shm/gradfold-test-XXXXXX";
    start_server(&f, folder, state);
    wire_push_header(&f.a, "job", 4, 0, 1, true);
    float *body = wire_floats(4, 1);
    wire_write(&f.a, body, 4 * sizeof *body);
    free(body);
    assert_int_equal(wire_receive(&f.a), CODE_OK);
    assert_int_equal(teardown(state), 0);
    assert_int_equal(atomic_load(&replies), 2);
    assert_int_equal(atomic_load(&early_replies), 0);
    remove_folder(folder);
}

/* The verdict waits for the disk when the connection already ends. */
static void a_verdict_is_sent_though_the_next_frame_is_invalid(void **state)
{
    static struct fixture f;
    char folder[] = "/var/tmp/gradfold-test-XXXXXX";
    const struct {
        float body[4];
        char invalid[16];
    } bytes = {{1, 1, 1, 1}, "no frame"};
    start_server(&f, folder, state);
    wire_push_header(&f.a, "job", 4, 0, 1, true);
    wire_write(&f.a, &bytes, sizeof bytes);
    assert_int_equal(wire_receive(&f.a), CODE_OK);
    assert_int_equal(wire_receive(&f.a), CODE_MALFORMED);
    wire_expect_end(&f.a);
    assert_int_equal(teardown(state), 0);
    remove_folder(folder);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_reply_follows_the_records_of_its_step),
        cmocka_unit_test(a_verdict_is_sent_though_the_next_frame_is_invalid),
    };
    return cmocka_run_group_tests_name("net: records", tests, NULL, NULL);
}
