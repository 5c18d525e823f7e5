#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>

#include "base/host_memory.h"

static void write_file(const char *folder, const char *name, const char *text)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%s", folder, name);
    FILE *file = fopen(path, "w");
    assert_non_null(file);
    fputs(text, file);
    fclose(file);
}

/* A service gets MemoryMax= in its own control group, and a slice around it can have less. */
static void the_smallest_control_group_limits_the_memory(void **state)
{
    (void)state;
    char root[] = "/tmp/gradfold-groups-XXXXXX";
    char path[256];
    assert_non_null(mkdtemp(root));
    snprintf(path, sizeof path, "%s/a.slice", root);
    assert_int_equal(mkdir(path, 0700), 0);
    snprintf(path, sizeof path, "%s/a.slice/b", root);
    assert_int_equal(mkdir(path, 0700), 0);
    snprintf(path, sizeof path, "%s/groups", root);
    write_file(root, "memory.max", "max\n");
    assert_true(control_group_memory(path, root).limit_bytes == UINT64_MAX);
    write_file(root, "groups", "4:memory:/c\n0::/a.slice/b\n");
    assert_true(control_group_memory(path, root).limit_bytes == UINT64_MAX);
    write_file(root, "a.slice/memory.max", "5000\n");
    write_file(root, "a.slice/b/memory.max", "7000\n");
    assert_int_equal(control_group_memory(path, root).limit_bytes, 5000);
    write_file(root, "a.slice/memory.stat", "anon_thp 1\nanon 300\nfile 4000\nshmem 20\n");
    assert_int_equal(control_group_memory(path, root).used_bytes, 320);
    const uint64_t slice_id = control_group_memory(path, root).group_id;
    write_file(root, "a.slice/b/memory.max", "3000\n");
    assert_true(control_group_memory(path, root).group_id != slice_id);
    assert_int_equal(control_group_memory(path, root).limit_bytes, 3000);
    write_file(root, "groups", "0::/\n");
    write_file(root, "memory.max", "9000\n");
    assert_int_equal(control_group_memory(path, root).limit_bytes, 9000);
    snprintf(path, sizeof path, "%s/memory", root); /* version 1 */
    assert_int_equal(mkdir(path, 0700), 0);
    write_file(root, "memory/memory.limit_in_bytes", "2000\n");
    write_file(root, "groups", "9:name=systemd:/\n4:memory:/docker/12\n0::/\n");
    snprintf(path, sizeof path, "%s/groups", root);
    assert_int_equal(control_group_memory(path, root).limit_bytes, 2000);
    static const char *const made[] = {"memory/memory.limit_in_bytes",
                                       "memory",
                                       "a.slice/b/memory.max",
                                       "a.slice/b",
                                       "a.slice/memory.max",
                                       "a.slice/memory.stat",
                                       "a.slice",
                                       "memory.max",
                                       "groups",
                                       "."};
    for (size_t i = 0; i < sizeof made / sizeof *made; i++) {
        snprintf(path, sizeof path, "%s/%s", root, made[i]);
        remove(made[i][0] == '.' ? root : path);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_smallest_control_group_limits_the_memory),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
