/* Tests channel.c, credentials.c, trust.c. */
/* Allocations of OpenSSL fail, each of the first ones and some of the later ones. The result is an
 * error or success, never a crash. The leak sanitizer looks for memory that nobody has freed. */
#include <errno.h>
#include <openssl/crypto.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "certificates.h"
#include "ends.h"

static unsigned long until_failure; /* 0: none */

static bool fails(void)
{
    return until_failure > 0 && --until_failure == 0;
}

static void *allocate(size_t n, const char *file, int line)
{
    (void)file;
    (void)line;
    return fails() ? NULL : malloc(n);
}

static void *reallocate(void *old, size_t n, const char *file, int line)
{
    (void)file;
    (void)line;
    return fails() ? NULL : realloc(old, n);
}

static void release(void *old, const char *file, int line)
{
    (void)file;
    (void)line;
    free(old);
}

/* Shakes hands and sends a few bytes. Returns true if they arrive. */
static bool talk(struct trust *trust, struct credentials *credentials)
{
    int fds[2];
    char got[4] = "";
    struct error error;
    int results[2] = {-EAGAIN, -EAGAIN};
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds), 0);
    struct stream s[2] = {stream_of(&transport_tcp, fds[0]), stream_of(&transport_tcp, fds[1])};
    bool works =
        trust_begin(trust, &s[0], "localhost") == 0 && credentials_accept(credentials, &s[1]) == 0;
    for (int i = 0; works && i < 8; i++)
        if (results[i % 2] == -EAGAIN)
            results[i % 2] = tls_handshake(&s[i % 2], &error);
    works = works && results[0] == 0 && results[1] == 0 && stream_write(&s[0], "abc", 4) == 4 &&
            stream_read(&s[1], got, 4) == 4 && strcmp(got, "abc") == 0;
    for (int i = 0; i < 2; i++)
        s[i].transport->close(&s[i]);
    return works;
}

static bool whole_story(const char *path, const unsigned char pin[static PIN_BYTES])
{
    const struct credentials_files files = {.certificate = path, .key = path};
    struct error error = {.code = CODE_OK};
    bool works = false;
    struct credentials *credentials = credentials_new(&files, &error);
    struct trust *trust =
        credentials ? trust_new(&(struct trust_options){.pin = pin}, &error) : NULL;
    if (trust)
        works = talk(trust, credentials);
    else
        assert_int_not_equal(error.code, CODE_OK);
    trust_free(trust);
    credentials_free(credentials);
    return works;
}

static void an_allocation_may_fail(void **state)
{
    char folder[64], path[128];
    unsigned char pin[PIN_BYTES];
    struct certificate own = certificate_make(&(struct certificate_spec){.name = "server"});
    (void)state;
    pem_write(path, folder_make(folder), "id.pem", 0600, own.key, own.x509, NULL);
    assert_true(pin_of(own.x509, pin));
    assert_true(whole_story(path, pin));
    unsigned long n = 0;
    do {
        until_failure = n += 1 + n / 40;
        whole_story(path, pin);
    } while (until_failure == 0); /* else the story was over before */
    assert_in_range(n, 100, 1000000);
    until_failure = 0;
    assert_true(whole_story(path, pin));
    certificate_free(&own);
    folder_remove(folder);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(an_allocation_may_fail)};
    if (CRYPTO_set_mem_functions(allocate, reallocate, release) != 1)
        return EXIT_FAILURE;
    return cmocka_run_group_tests(tests, NULL, NULL);
}
