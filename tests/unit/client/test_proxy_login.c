/* The turns and pauses of logins at an HTTP proxy. Each test uses a new login, which starts anew. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/wait.h>
#include <unistd.h>

#include "link/proxy_login.h"

static const char attempts[2];

static void *explain_until_stopped(void *is_stopped)
{
    gf_error error;
    while (!atomic_load((atomic_bool *)is_stopped))
        proxy_login_explain(&error);
    return NULL;
}

static void a_child_of_fork_does_not_inherit_a_held_lock(void **state)
{
    (void)state;
    atomic_bool is_stopped = false;
    pthread_t thread;
    int status = 0;
    assert_int_equal(pthread_create(&thread, NULL, explain_until_stopped, &is_stopped), 0);
    for (int i = 0; i < 100 && status == 0; i++) {
        const pid_t child = fork();
        if (child == 0) {
            alarm(10);
            proxy_login_end_turn(&attempts[0]);
            _exit(0);
        }
        waitpid(child, &status, 0);
    }
    atomic_store(&is_stopped, true);
    pthread_join(thread, NULL);
    assert_int_equal(status, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_child_of_fork_does_not_inherit_a_held_lock),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
