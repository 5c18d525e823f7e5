/* The linker replaces the calls that name a file, so that they fail as on a mounted bucket. */
#include <errno.h>
#include <glob.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include <cmocka.h>

#include "storage/whole_file.h"

static enum file_system {
    LOCAL,
    WITHOUT_NOREPLACE,
    WITHOUT_LINK,
    WITHOUT_RENAME
} file_system;
static int fills_until_failure; /* 0: none fails */

__typeof__(renameat2) __real_renameat2, __wrap_renameat2;
__typeof__(link) __real_link, __wrap_link, __real_rename, __wrap_rename;

int __wrap_renameat2(int from_fd, const char *from, int to_fd, const char *to, unsigned flags)
{
    errno = EINVAL;
    return file_system >= WITHOUT_NOREPLACE ? -1
                                            : __real_renameat2(from_fd, from, to_fd, to, flags);
}

int __wrap_link(const char *from, const char *to)
{
    errno = EPERM;
    return file_system >= WITHOUT_LINK ? -1 : __real_link(from, to);
}

int __wrap_rename(const char *from, const char *to)
{
    errno = ENOSYS;
    return file_system >= WITHOUT_RENAME ? -1 : __real_rename(from, to);
}

static bool fill_with_text(FILE *file, const void *text)
{
    fputs(text, file);
    errno = ENOSPC;
    return --fills_until_failure != 0;
}

/* Returns the name of the folder's only file. */
static const char *expect_only_file(const char *content)
{
    static char name[64];
    char text[16];
    glob_t files;
    assert_int_equal(glob("*", 0, NULL, &files), 0);
    assert_int_equal(files.gl_pathc, 1);
    snprintf(name, sizeof name, "%s", files.gl_pathv[0]);
    globfree(&files);
    FILE *file = fopen(name, "r");
    assert_string_equal(fgets(text, sizeof text, file), content);
    fclose(file);
    return name;
}

static void a_file_is_replaced_only_if_asked_and_only_by_a_complete_one(void **state)
{
    (void)state;
    for (file_system = LOCAL; file_system <= WITHOUT_RENAME; file_system++) {
        assert_true(whole_file_write("a", false, fill_with_text, NULL, "first", NULL));
        assert_false(whole_file_write("a", false, fill_with_text, NULL, "second", NULL));
        fills_until_failure = 1;
        assert_false(whole_file_write("a", true, fill_with_text, NULL, "third", NULL));
        assert_string_equal(expect_only_file("first"), "a");
        assert_true(whole_file_write("a", true, fill_with_text, NULL, "last", NULL));
        assert_string_equal(expect_only_file("last"), "a");
        unlink("a");
    }
}

/* Writes its text, and leaves no room for a copy. */
static bool fill_the_disk(FILE *file, const void *text)
{
    struct rlimit limit;
    fputs(text, file);
    fflush(file);
    signal(SIGXFSZ, SIG_IGN);
    getrlimit(RLIMIT_FSIZE, &limit);
    limit.rlim_cur = 1;
    return setrlimit(RLIMIT_FSIZE, &limit) == 0;
}

static void a_failure_without_rename_keeps_and_names_the_complete_file(void **state)
{
    struct error error;
    struct rlimit limit;
    (void)state;
    file_system = WITHOUT_RENAME;
    getrlimit(RLIMIT_FSIZE, &limit);
    const bool is_written = whole_file_write("a", true, fill_the_disk, NULL, "new", &error);
    setrlimit(RLIMIT_FSIZE, &limit);
    assert_false(is_written);
    const char *name = expect_only_file("new");
    assert_string_not_equal(name, "a");
    assert_non_null(strstr(error.message, name));
    unlink(name);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_file_is_replaced_only_if_asked_and_only_by_a_complete_one),
        cmocka_unit_test(a_failure_without_rename_keeps_and_names_the_complete_file),
    };
    char folder[] = "/tmp/gradfold-file-XXXXXX";
    if (mkdtemp(folder) == NULL || chdir(folder) != 0)
        return 1;
    const int failures = cmocka_run_group_tests_name("whole_file", tests, NULL, NULL);
    rmdir(folder);
    return failures;
}
