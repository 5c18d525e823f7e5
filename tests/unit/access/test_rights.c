#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "access/rights.h"
#include "random.h"

enum {
    NOW = 1000,
    RANDOM_PAIRS = 200000
};

static struct rights some(enum role role, const char *job, bool goes_on, uint32_t min, uint32_t max)
{
    struct rights rights = {.role = role,
                            .job_bytes = strlen(job),
                            .job_goes_on = goes_on,
                            .worker_min = min,
                            .worker_max = max,
                            .until_s = NOW + 1};
    snprintf(rights.job, sizeof rights.job, "%s", job);
    return rights;
}

static void each_role_includes_the_ones_before(void **state)
{
    (void)state;
    static const struct {
        enum verb verb;
        enum role least;
    } needs[] = {{VERB_METRICS, ROLE_METRICS}, {VERB_READ, ROLE_READER},  {VERB_SHARE, ROLE_WORKER},
                 {VERB_CREATE, ROLE_WORKER},   {VERB_PUSH, ROLE_WORKER},  {VERB_PART, ROLE_WORKER},
                 {VERB_CLOSE, ROLE_ADMIN},     {VERB_DELETE, ROLE_ADMIN}, {VERB_KEYS, ROLE_WORKER}};
    for (size_t i = 0; i < sizeof needs / sizeof *needs; i++) {
        for (enum role role = ROLE_METRICS; role <= ROLE_ADMIN; role++) {
            struct rights rights = some(role, "digits", false, 0, UINT32_MAX);
            enum denial denial = access_allows(&rights, needs[i].verb, "digits", 3, NOW);
            assert_int_equal(denial, role >= needs[i].least ? DENIED_NOTHING : DENIED_ROLE);
        }
    }
}

static void other_jobs_workers_and_times_are_refused(void **state)
{
    (void)state;
    struct rights one = some(ROLE_WORKER, "digits-1", false, 2, 3);
    struct rights several = some(ROLE_WORKER, "digits-", true, 2, 3);
    assert_int_equal(access_allows(&one, VERB_PUSH, "digits-1", 2, NOW), DENIED_NOTHING);
    assert_int_equal(access_allows(&one, VERB_PUSH, "digits-10", 2, NOW), DENIED_JOB);
    assert_int_equal(access_allows(&one, VERB_PUSH, "digits-", 2, NOW), DENIED_JOB);
    assert_int_equal(access_allows(&one, VERB_PUSH, "digits-1", 1, NOW), DENIED_WORKER);
    assert_int_equal(access_allows(&one, VERB_PUSH, "digits-1", 4, NOW), DENIED_WORKER);
    assert_int_equal(access_allows(&one, VERB_READ, "digits-1", 4, NOW), DENIED_NOTHING);
    assert_int_equal(access_allows(&one, VERB_READ, "", 0, NOW), DENIED_NOTHING);
    assert_int_equal(access_allows(&one, VERB_READ, "digits-1", 0, NOW + 1), DENIED_TIME);
    assert_int_equal(access_allows(&several, VERB_PUSH, "digits-10", 2, NOW), DENIED_NOTHING);
    assert_int_equal(access_allows(&several, VERB_PUSH, "digits", 2, NOW), DENIED_JOB);
}

static void a_token_for_some_workers_ends_nothing_of_the_others(void **state)
{
    (void)state;
    struct rights all = some(ROLE_ADMIN, "digits", false, 0, UINT32_MAX);
    struct rights one = some(ROLE_ADMIN, "digits", false, 3, 3);
    for (enum verb verb = VERB_PART; verb <= VERB_DELETE; verb++) {
        assert_int_equal(access_allows(&all, verb, "digits", 3, NOW), DENIED_NOTHING);
        assert_int_equal(access_allows(&one, verb, "digits", 3, NOW), DENIED_WORKER);
    }
    assert_int_equal(access_allows(&one, VERB_CREATE, "digits", 0, NOW), DENIED_NOTHING);
    assert_int_equal(access_allows(&all, VERB_PUSH, "digits.1", 0, NOW), DENIED_JOB);
}

static void refusals_name_the_token_and_the_remedy(void **state)
{
    (void)state;
    struct error error;
    struct rights rights = some(ROLE_WORKER, "digits-1", false, 0, 3);
    rights.until_s = 1798113600;
    access_explain(DENIED_JOB, &rights, "3f9a12bc", VERB_PUSH, "digits-2", 0, NOW, &error);
    assert_int_equal(error.code, CODE_PERMISSION_DENIED);
    assert_non_null(strstr(error.message, "the token 3f9a12bc is for job digits-1"));
    access_explain(DENIED_WORKER, &rights, "3f9a12bc", VERB_PUSH, "digits-1", 5, NOW, &error);
    assert_non_null(strstr(error.message, "the token 3f9a12bc is for workers 0-3"));
    access_explain(DENIED_ROLE, &rights, "3f9a12bc", VERB_DELETE, "digits-1", 5, NOW, &error);
    assert_non_null(strstr(error.message, "--role admin"));
    access_explain(DENIED_TIME, &rights, "3f9a12bc", VERB_PUSH, "digits-1", 5, 1798186380, &error);
    assert_int_equal(error.code, CODE_UNAUTHENTICATED);
    assert_non_null(strstr(error.message, "was valid until 2026-12-24 12:00 UTC, and the server's "
                                          "clock says 2026-12-25 08:13 UTC"));
}

/* -- Narrowed rights, compared with the two rights that they come from -- */

static struct rights any_rights(struct random *r)
{
    static const char *const jobs[] = {"", "a", "ab", "a.b", "b", "a."};
    uint32_t min = (uint32_t)random_below(r, 4);
    struct rights rights = some((enum role)(1 + random_below(r, 4)), jobs[random_below(r, 6)],
                                random_one_in(r, 2), min, min + (uint32_t)random_below(r, 3));
    rights.until_s = NOW + random_below(r, 3);
    return rights;
}

static void narrowed_rights_allow_what_both_allow(void **state)
{
    (void)state;
    static const char *const jobs[] = {"a", "ab", "a.b", "a.bc", "a.b.c", "b", ".c"};
    struct random r = random_seeded(7);
    for (int i = 0; i < RANDOM_PAIRS; i++) {
        struct rights a = any_rights(&r);
        struct rights b = any_rights(&r);
        struct rights both = a;
        enum verb verb = (enum verb)random_below(&r, VERB_DELETE + 1);
        const char *job = jobs[random_below(&r, 7)];
        uint32_t worker = (uint32_t)random_below(&r, 7);
        uint64_t now = NOW + random_below(&r, 3);
        rights_narrow(&both, &b);
        bool expected = access_allows(&a, verb, job, worker, now) == DENIED_NOTHING &&
                        access_allows(&b, verb, job, worker, now) == DENIED_NOTHING;
        assert_int_equal(access_allows(&both, verb, job, worker, now) == DENIED_NOTHING, expected);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_role_includes_the_ones_before),
        cmocka_unit_test(other_jobs_workers_and_times_are_refused),
        cmocka_unit_test(a_token_for_some_workers_ends_nothing_of_the_others),
        cmocka_unit_test(refusals_name_the_token_and_the_remedy),
        cmocka_unit_test(narrowed_rights_allow_what_both_allow),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
