#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cmocka.h>

#include "access/authenticator.h"

enum {
    NOW = 1000
};

static const unsigned char pin[PIN_BYTES] = {1};
static const unsigned char new_pin[PIN_BYTES] = {2};

struct place {
    char folder[64];
    struct authenticator *authenticator;
};

static int setup(void **state)
{
    struct place *p = calloc(1, sizeof *p);
    snprintf(p->folder, sizeof p->folder, "/tmp/gradfold-test-XXXXXX");
    *state = p;
    if (mkdtemp(p->folder) == NULL)
        return -1;
    p->authenticator = authenticator_new(p->folder, pin, NULL);
    return p->authenticator == NULL;
}

static int teardown(void **state)
{
    static const char *const files[] = {ROOT_TOKEN_FILE, REVOKED_FILE};
    struct place *p = *state;
    char path[128];
    for (int i = 0; i < 2; i++) {
        snprintf(path, sizeof path, "%s/%s", p->folder, files[i]);
        unlink(path);
    }
    authenticator_free(p->authenticator);
    int failed = rmdir(p->folder); /* fails if a temporary file was left */
    free(p);
    return failed;
}

static void read_root_token(const struct place *p, char text[static TOKEN_TEXT_MAX])
{
    char path[128];
    snprintf(path, sizeof path, "%s/" ROOT_TOKEN_FILE, p->folder);
    assert_int_equal(token_read(path, text, NULL), CODE_OK);
}

static void make(const struct place *p, const char *rules, char text[static TOKEN_TEXT_MAX])
{
    char root[TOKEN_TEXT_MAX];
    read_root_token(p, root);
    assert_int_equal(token_narrow(root, rules, text, TOKEN_TEXT_MAX, NULL), CODE_OK);
}

static uint32_t id_of(const char *text)
{
    struct token token;
    assert_int_equal(token_parse(text, &token, NULL), CODE_OK);
    return token_id(token.key);
}

static void a_second_server_accepts_the_same_tokens(void **state)
{
    struct place *p = *state;
    char text[TOKEN_TEXT_MAX];
    struct principal principal;
    struct stat file;
    make(p, "role=worker,job=a,note=alice", text);
    struct authenticator *second = authenticator_new(p->folder, pin, NULL);
    assert_non_null(second);
    assert_int_equal(authenticator_admit(second, text, NOW, &principal, NULL), CODE_OK);
    assert_string_equal(principal.note, "alice");
    assert_int_equal(principal.rights.role, ROLE_WORKER);
    authenticator_free(second);
    snprintf(text, sizeof text, "%s/" ROOT_TOKEN_FILE, p->folder);
    assert_int_equal(stat(text, &file), 0);
    assert_int_equal(file.st_mode & 0777, 0600);
}

static void invalid_tokens_are_refused_with_the_reason(void **state)
{
    struct place *p = *state;
    char good[TOKEN_TEXT_MAX];
    char root[TOKEN_TEXT_MAX];
    struct error error;
    struct principal principal;
    static const unsigned char other_key[TOKEN_KEY_BYTES] = {5};
    make(p, "until=2026-12-24T12:00Z", good);
    token_root(pin, other_key, root);
    const struct {
        const char *text;
        uint64_t now_s;
        const char *message;
    } cases[] = {
        {NULL, NOW, "this server wants a token"},
        {"", NOW, "this server wants a token"},
        {"secret", NOW, "does not begin with 'gf1,'"},
        {root, NOW, "was not issued by this server"},
        {good, 1798113600, "was valid until 2026-12-24 12:00 UTC"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        assert_int_equal(authenticator_admit(p->authenticator, cases[i].text, cases[i].now_s,
                                             &principal, &error),
                         CODE_UNAUTHENTICATED);
        if (strstr(error.message, cases[i].message) == NULL)
            fail_msg("%s", error.message);
    }
    assert_int_equal(authenticator_admit(p->authenticator, good, 1798113599, &principal, &error),
                     CODE_OK);
}

static enum code recheck(struct place *p, struct principal *principal, struct error *error)
{
    return authenticator_decide(p->authenticator, principal, &(struct access){VERB_READ, "", 0},
                                NOW, error);
}

static void revoking_a_token_revokes_all_that_came_from_it(void **state)
{
    struct place *p = *state;
    char parent[TOKEN_TEXT_MAX];
    char child[TOKEN_TEXT_MAX];
    char other[TOKEN_TEXT_MAX];
    struct principal principals[2];
    struct error error;
    make(p, "job=a*", parent);
    make(p, "job=a", other);
    assert_int_equal(token_narrow(parent, "worker=1", child, sizeof child, NULL), CODE_OK);
    assert_int_equal(authenticator_admit(p->authenticator, child, NOW, &principals[0], NULL),
                     CODE_OK);
    assert_int_equal(authenticator_admit(p->authenticator, other, NOW, &principals[1], NULL),
                     CODE_OK);
    assert_int_equal(token_revoke(p->folder, id_of(parent), NULL), CODE_OK);
    assert_int_equal(recheck(p, &principals[0], &error), CODE_OK); /* not read yet */
    assert_int_equal(authenticator_refresh(p->authenticator, NULL), CODE_OK);
    assert_int_equal(recheck(p, &principals[0], &error), CODE_UNAUTHENTICATED);
    assert_non_null(strstr(error.message, "was revoked"));
    assert_int_equal(recheck(p, &principals[1], &error), CODE_OK);
    assert_int_equal(authenticator_admit(p->authenticator, child, NOW, &principals[0], NULL),
                     CODE_UNAUTHENTICATED);
}

/* The server must be able to read what root has written to its folder. */
static void files_that_root_writes_belong_to_the_owner_of_the_folder(void **state)
{
    struct place *p = *state;
    char path[128];
    struct stat file;
    static const unsigned char key[TOKEN_KEY_BYTES] = {7};
    if (geteuid() != 0)
        skip();
    assert_int_equal(chown(p->folder, 12, 34), 0);
    assert_int_equal(token_revoke(p->folder, 1, NULL), CODE_OK);
    assert_int_equal(root_token_write(p->folder, pin, key, NULL), CODE_OK);
    for (int i = 0; i < 2; i++) {
        snprintf(path, sizeof path, "%s/%s", p->folder, i == 0 ? ROOT_TOKEN_FILE : REVOKED_FILE);
        assert_int_equal(stat(path, &file), 0);
        assert_int_equal(file.st_uid, 12);
        assert_int_equal(file.st_gid, 34);
    }
}

static void a_new_root_token_ends_all_tokens(void **state)
{
    struct place *p = *state;
    static const unsigned char key[TOKEN_KEY_BYTES] = {7};
    char text[TOKEN_TEXT_MAX];
    struct principal principal;
    make(p, "job=a", text);
    assert_int_equal(authenticator_admit(p->authenticator, text, NOW, &principal, NULL), CODE_OK);
    assert_int_equal(root_token_write(p->folder, pin, key, NULL), CODE_OK);
    assert_int_equal(authenticator_refresh(p->authenticator, NULL), CODE_OK);
    assert_int_equal(recheck(p, &principal, NULL), CODE_UNAUTHENTICATED);
}

static void a_new_certificate_changes_the_pin_and_no_key(void **state)
{
    struct place *p = *state;
    char old[TOKEN_TEXT_MAX];
    char text[TOKEN_TEXT_MAX];
    struct token token;
    struct principal principal;
    make(p, "job=a", old);
    assert_int_equal(authenticator_set_pin(p->authenticator, new_pin, NULL), CODE_OK);
    make(p, "job=a", text);
    assert_int_equal(token_parse(text, &token, NULL), CODE_OK);
    assert_memory_equal(token.pin, new_pin, sizeof new_pin);
    assert_int_equal(authenticator_admit(p->authenticator, old, NOW, &principal, NULL), CODE_OK);
}

static void broken_files_change_nothing(void **state)
{
    struct place *p = *state;
    char path[128];
    char text[TOKEN_TEXT_MAX];
    struct principal principal;
    struct error error;
    make(p, "job=a", text);
    assert_int_equal(authenticator_admit(p->authenticator, text, NOW, &principal, NULL), CODE_OK);
    snprintf(path, sizeof path, "%s/" REVOKED_FILE, p->folder);
    FILE *file = fopen(path, "w");
    fputs("# comment\n\nnot an id\n", file);
    fclose(file);
    assert_int_equal(authenticator_refresh(p->authenticator, &error), CODE_MALFORMED);
    snprintf(path, sizeof path, "%s/" ROOT_TOKEN_FILE, p->folder);
    assert_int_equal(truncate(path, 20), 0);
    assert_int_equal(authenticator_refresh(p->authenticator, &error), CODE_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, ROOT_TOKEN_FILE));
    assert_int_equal(recheck(p, &principal, NULL), CODE_OK);
    assert_int_equal(authenticator_admit(p->authenticator, text, NOW, &principal, NULL), CODE_OK);
}

static void rights_of_a_certificate_use_the_same_rules(void **state)
{
    (void)state;
    struct principal principal;
    struct error error;
    assert_int_equal(
        principal_from_rules("role=worker,job=a-*,worker=0-3,note=bob", &principal, NULL), CODE_OK);
    assert_int_equal(access_allows(&principal.rights, VERB_PUSH, "a-1", 4, NOW), DENIED_WORKER);
    assert_string_equal(principal.note, "bob");
    assert_int_equal(principal_from_rules("colour=red", &principal, &error), CODE_INVALID_ARGUMENT);
    assert_int_equal(principal_from_rules("", &principal, &error), CODE_INVALID_ARGUMENT);
    assert_int_equal(principal_from_rules("role=worker,key=abc", &principal, &error),
                     CODE_INVALID_ARGUMENT);
}

static void too_many_revoked_tokens_are_an_error(void **state)
{
    const struct place *p = *state;
    struct error error;
    char path[128];
    snprintf(path, sizeof path, "%s/" REVOKED_FILE, p->folder);
    FILE *file = fopen(path, "w");
    for (unsigned id = 0; id < 101000; id++)
        fprintf(file, "%08x\n", id);
    fclose(file);
    assert_int_equal(authenticator_refresh(p->authenticator, &error), CODE_RESOURCE_EXHAUSTED);
}

#define IN_A_PLACE(test) cmocka_unit_test_setup_teardown(test, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        IN_A_PLACE(a_second_server_accepts_the_same_tokens),
        IN_A_PLACE(invalid_tokens_are_refused_with_the_reason),
        IN_A_PLACE(revoking_a_token_revokes_all_that_came_from_it),
        IN_A_PLACE(files_that_root_writes_belong_to_the_owner_of_the_folder),
        IN_A_PLACE(a_new_root_token_ends_all_tokens),
        IN_A_PLACE(a_new_certificate_changes_the_pin_and_no_key),
        IN_A_PLACE(broken_files_change_nothing),
        IN_A_PLACE(too_many_revoked_tokens_are_an_error),
        cmocka_unit_test(rights_of_a_certificate_use_the_same_rules),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
