/* A folder of secrets or state is used only if no other user can change it. */
#include <fcntl.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cmocka.h>

#include "base/folders.h"

enum {
    EMPTY_GROUP = 54321
};

static enum code check(mode_t mode, uid_t owner, gid_t group, struct error *error)
{
    char path[] = "/tmp/gradfold-folder-XXXXXX";
    assert_non_null(mkdtemp(path));
    int folder = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    assert_int_equal(chown(path, owner, group), 0);
    assert_int_equal(chmod(path, mode), 0);
    enum code code = folder_check_owner(folder, error);
    close(folder);
    rmdir(path);
    return code;
}

static void folders_that_everybody_can_change_are_refused(void **state)
{
    struct error error;
    (void)state;
    assert_int_equal(check(0700, geteuid(), getegid(), &error), CODE_OK);
    assert_int_equal(check(0755, geteuid(), getegid(), &error), CODE_OK);
    assert_int_equal(check(0777, geteuid(), getegid(), &error), CODE_PERMISSION_DENIED);
    assert_non_null(strstr(error.message, "mode 700"));
}

static void folders_of_other_users_are_refused(void **state)
{
    struct error error;
    (void)state;
    if (geteuid() != 0)
        skip();
    assert_int_equal(check(0700, 1234, 0, &error), CODE_PERMISSION_DENIED);
    assert_non_null(strstr(error.message, "belongs to user 1234"));
}

/* Kubernetes gives volumes to a group that only the server has. */
static void a_group_without_members_may_write(void **state)
{
    struct error error;
    (void)state;
    if (geteuid() != 0)
        skip();
    assert_int_equal(check(02775, 0, EMPTY_GROUP, &error), CODE_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(folders_that_everybody_can_change_are_refused),
        cmocka_unit_test(folders_of_other_users_are_refused),
        cmocka_unit_test(a_group_without_members_may_write),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
