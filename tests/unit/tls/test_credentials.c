/* Tests credentials.c, identity.c, folders.c. */
/* The files of a server: what is refused, and how they are replaced. */
#include <openssl/pem.h>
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

#include "certificates.h"
#include "ends.h"
#include "tls/identity.h"

struct fixture {
    char folder[64];
    struct certificate one, two;
    char cert[128], key[128];
};

static int setup(void **state)
{
    static struct fixture f;
    f.one = certificate_make(&(struct certificate_spec){.name = "one"});
    f.two = certificate_make(&(struct certificate_spec){.name = "two"});
    folder_make(f.folder);
    pem_write(f.cert, f.folder, "cert.pem", 0644, NULL, f.one.x509, NULL);
    pem_write(f.key, f.folder, "key.pem", 0600, f.one.key, NULL, NULL);
    *state = &f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    certificate_free(&f->one);
    certificate_free(&f->two);
    folder_remove(f->folder);
    return 0;
}

static struct credentials *load(struct fixture *f, struct error *error)
{
    return credentials_new(&(struct credentials_files){.certificate = f->cert, .key = f->key},
                           error);
}

static void expect_refusal(struct fixture *f, const char *part)
{
    struct error error;
    assert_null(load(f, &error));
    if (!strstr(error.message, part))
        fail_msg("'%s' does not contain '%s'", error.message, part);
}

static void a_key_that_others_can_read_is_refused(void **state)
{
    struct fixture *f = *state;
    struct error error;
    assert_int_equal(chmod(f->key, 0644), 0);
    expect_refusal(f, "other users can read it; set its mode to 600");
    assert_int_equal(chmod(f->key, 0640), 0); /* allowed if root owns the file */
    struct credentials *c = load(f, &error);
    assert_int_equal(c != NULL, geteuid() == 0);
    credentials_free(c);
}

static void wrong_files_are_refused_with_the_reason(void **state)
{
    struct fixture *f = *state;
    char text[] = "secret";
    pem_write(f->key, f->folder, "key.pem", 0600, f->two.key, NULL, NULL);
    expect_refusal(f, "does not belong to the certificate");
    FILE *file = fopen(f->key, "w");
    assert_int_equal(
        PEM_write_PKCS8PrivateKey(file, f->one.key, EVP_aes_128_cbc(), text, 6, NULL, NULL), 1);
    fclose(file);
    expect_refusal(f, "it has a passphrase");
    assert_int_equal(truncate(f->key, 0), 0);
    expect_refusal(f, "cannot read a private key");
    unlink(f->key);
    expect_refusal(f, "No such file");
    assert_int_equal(truncate(f->cert, 10), 0);
    expect_refusal(f, "cannot read a certificate");
    unlink(f->cert);
    expect_refusal(f, f->cert);
}

/* Returns the name in the certificate that a new connection gets. */
static const char *served(struct credentials *c)
{
    static char name[64];
    int fds[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM, 0, fds), 0);
    struct stream s = stream_of(&transport_tcp, fds[0]);
    assert_int_equal(credentials_accept(c, &s), 0);
    const X509_NAME *subject = X509_get_subject_name(SSL_get_certificate(tls_of(&s)));
    const ASN1_STRING *text = X509_NAME_ENTRY_get_data(X509_NAME_get_entry(subject, 0));
    snprintf(name, sizeof name, "%.*s", ASN1_STRING_length(text),
             (const char *)ASN1_STRING_get0_data(text));
    s.transport->close(&s);
    close(fds[1]);
    return name;
}

/* Tools write the two files one after the other. In between, they do not belong together. */
static void new_files_are_taken_when_they_fit(void **state)
{
    struct fixture *f = *state;
    struct error error;
    unsigned char before[PIN_BYTES], after[PIN_BYTES];
    struct credentials *c = load(f, &error);
    assert_non_null(c);
    credentials_pin(c, before);
    assert_int_equal(credentials_refresh(c, &error), CREDENTIALS_SAME);
    pem_write(f->cert, f->folder, "cert.pem", 0644, NULL, f->two.x509, NULL);
    assert_int_equal(credentials_refresh(c, &error), CREDENTIALS_BROKEN);
    assert_non_null(strstr(error.message, "does not belong"));
    assert_int_equal(credentials_refresh(c, &error), CREDENTIALS_SAME);
    assert_string_equal(served(c), "one");
    pem_write(f->key, f->folder, "key.pem", 0600, f->two.key, NULL, NULL);
    assert_int_equal(credentials_refresh(c, &error), CREDENTIALS_REPLACED);
    assert_string_equal(served(c), "two");
    credentials_pin(c, after);
    assert_memory_not_equal(before, after, PIN_BYTES);
    unlink(f->cert);
    assert_int_equal(credentials_refresh(c, &error), CREDENTIALS_BROKEN);
    assert_string_equal(served(c), "two");
    credentials_free(c);
}

/* -- The identity -- */

static void an_identity_is_made_once(void **state)
{
    struct fixture *f = *state;
    char folder[128], path[160];
    struct error error;
    struct stat file, again;
    bool made;
    snprintf(folder, sizeof folder, "%s/a/b", f->folder);
    snprintf(path, sizeof path, "%s/identity.pem", folder);
    assert_int_equal(identity_open(folder, &made, &error), CODE_OK);
    assert_true(made);
    assert_int_equal(stat(folder, &file), 0);
    assert_int_equal(file.st_mode & 0777, 0700);
    assert_int_equal(stat(path, &file), 0);
    assert_int_equal(file.st_mode & 0777, 0600);
    assert_int_equal(file.st_nlink, 1);
    assert_int_equal(identity_open(folder, &made, &error), CODE_OK);
    assert_false(made);
    assert_int_equal(stat(path, &again), 0);
    assert_int_equal(file.st_ino, again.st_ino);
    struct credentials *c =
        credentials_new(&(struct credentials_files){.certificate = path, .key = path}, &error);
    assert_non_null(c);
    assert_string_equal(served(c), "gradfoldd");
    credentials_free(c);
    folder_remove(folder);
    folder[strlen(folder) - 2] = '\0';
    folder_remove(folder);
}

static void an_identity_without_a_place_is_an_error(void **state)
{
    struct fixture *f = *state;
    struct error error;
    bool made;
    assert_int_equal(identity_open(f->cert, &made, &error), CODE_UNAVAILABLE); /* is a file */
    assert_non_null(strstr(error.message, "--identity"));
}

static void the_default_folder_is_that_of_the_service_or_of_the_user(void **state)
{
    char path[IDENTITY_PATH_MAX];
    (void)state;
    setenv("HOME", "/srv/ada", 1);
    unsetenv("XDG_STATE_HOME");
    setenv("STATE_DIRECTORY", "/var/lib/gradfold:/var/lib/other", 1);
    assert_true(identity_default(path));
    assert_string_equal(path, "/var/lib/gradfold");
    unsetenv("STATE_DIRECTORY");
    assert_true(identity_default(path));
    assert_string_equal(path, "/srv/ada/.local/state/gradfold");
    setenv("XDG_STATE_HOME", "/state", 1);
    assert_true(identity_default(path));
    assert_string_equal(path, "/state/gradfold");
    unsetenv("XDG_STATE_HOME");
    unsetenv("HOME");
    assert_false(identity_default(path));
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_key_that_others_can_read_is_refused),
        TEST(wrong_files_are_refused_with_the_reason),
        TEST(new_files_are_taken_when_they_fit),
        TEST(an_identity_is_made_once),
        TEST(an_identity_without_a_place_is_an_error),
        cmocka_unit_test(the_default_folder_is_that_of_the_service_or_of_the_user),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
