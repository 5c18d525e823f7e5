/* Tests trust.c, pin.c. */
/* Which servers a client accepts, and what it says about the others. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "certificates.h"
#include "ends.h"
#include "tls/identity.h"

struct fixture {
    char folder[64];
    struct certificate authority, stranger;
    char ca[128], server[128];
};

static int setup(void **state)
{
    static struct fixture f;
    f.authority = certificate_make(&(struct certificate_spec){.name = "Our CA", .authority = true});
    f.stranger = certificate_make(&(struct certificate_spec){.name = "Other CA"});
    pem_write(f.ca, folder_make(f.folder), "ca.pem", 0644, NULL, f.authority.x509, NULL);
    *state = &f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    certificate_free(&f->authority);
    certificate_free(&f->stranger);
    folder_remove(f->folder);
    return 0;
}

enum proof {
    PIN_OF_SERVER,
    PIN_OF_AUTHORITY,
    PIN_OF_OTHER,
    CA_FILE
};

/* Connects to a server with this certificate. reason: NULL if the client must accept it, else a
 * part of the message. */
static void expect(struct fixture *f, const struct certificate_spec *spec, bool sends_authority,
                   enum proof proof, const char *host, const char *reason)
{
    unsigned char pin[PIN_BYTES];
    struct error error;
    struct ends ends;
    struct certificate own = certificate_make(spec);
    pem_write(f->server, f->folder, "server.pem", 0600, own.key, own.x509,
              sends_authority ? f->authority.x509 : NULL);
    struct credentials *credentials = credentials_new(
        &(struct credentials_files){.certificate = f->server, .key = f->server}, &error);
    assert_non_null(credentials);
    const X509 *pinned = proof == PIN_OF_SERVER      ? own.x509
                         : proof == PIN_OF_AUTHORITY ? f->authority.x509
                                                     : f->stranger.x509;
    assert_true(pin_of(pinned, pin));
    struct trust *trust = proof == CA_FILE
                              ? trust_new(&(struct trust_options){.ca_file = f->ca}, &error)
                              : trust_new(&(struct trust_options){.pin = pin}, &error);
    assert_non_null(trust);
    ends_connect(&ends, trust, credentials, host);
    const struct error *why = trust_reason(trust);
    if (reason && (!why || !strstr(why->message, reason)))
        fail_msg("expected '%s', got '%s'", reason, why ? why->message : "success");
    if (!reason && why)
        fail_msg("refused: %s", why->message);
    assert_int_equal(ends.result == 0, !reason);
    ends_close(&ends);
    trust_free(trust);
    credentials_free(credentials);
    certificate_free(&own);
}

#define SPEC(...) (&(struct certificate_spec){.name = "server", __VA_ARGS__})

static void the_pinned_key_is_enough(void **state)
{
    struct fixture *f = *state;
    expect(f, SPEC(.hosts = "DNS:other"), false, PIN_OF_SERVER, "trainer-3", NULL);
    expect(f, SPEC(.hosts = NULL), false, PIN_OF_SERVER, "10.0.0.5", NULL);
    expect(f, SPEC(.begins_s = -400 * DAY_S, .ends_s = -365 * DAY_S), false, PIN_OF_SERVER,
           "trainer-3", NULL);
    expect(f, SPEC(.begins_s = 365 * DAY_S, .ends_s = 400 * DAY_S), false, PIN_OF_SERVER, "::1",
           NULL);
    expect(f, SPEC(.usage = "serverAuth"), false, PIN_OF_OTHER, "trainer-3",
           "not the server that the token is for");
}

/* So a token stays valid when the authority signs a new certificate. */
static void a_pinned_authority_signs_for_names(void **state)
{
    struct fixture *f = *state;
    const struct certificate *ca = &f->authority;
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:grad.example", .usage = "serverAuth"), true,
           PIN_OF_AUTHORITY, "grad.example", NULL);
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa,IP:10.0.0.5"), true, PIN_OF_AUTHORITY, "10.0.0.5",
           NULL);
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:grad.example,IP:10.0.0.5"), true, PIN_OF_AUTHORITY,
           "trainer-3", "the certificate is for grad.example, 10.0.0.5, not for trainer-3");
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:grad.example"), true, PIN_OF_AUTHORITY, "10.0.0.6",
           "not for 10.0.0.6");
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa", .begins_s = -2 * DAY_S, .ends_s = -DAY_S), true,
           PIN_OF_AUTHORITY, "aa", "the certificate is valid until 20");
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa", .usage = "clientAuth"), true, PIN_OF_AUTHORITY,
           "aa", "not valid");
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa"), false, PIN_OF_AUTHORITY, "aa",
           "not the server that the token is for");
}

static void a_known_authority_signs_for_names(void **state)
{
    struct fixture *f = *state;
    const struct certificate *ca = &f->authority;
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa"), false, CA_FILE, "aa", NULL);
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:grad.example"), false, CA_FILE, "grad.example.",
           NULL);
    expect(f, SPEC(.issuer = ca, .hosts = "IP:::1"), false, CA_FILE, "::1", NULL);
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa"), false, CA_FILE, "bb", "is for aa, not for bb");
    expect(f, SPEC(.issuer = ca), false, CA_FILE, "bb", "is for no host, not for bb");
    expect(f, SPEC(.issuer = ca, .hosts = "DNS:aa", .begins_s = DAY_S), false, CA_FILE, "aa",
           "is valid from 20");
    expect(f, SPEC(.issuer = &f->stranger, .hosts = "DNS:aa"), false, CA_FILE, "aa",
           "signed by 'Other CA', which is not known");
    expect(f, SPEC(.hosts = "DNS:aa"), false, CA_FILE, "aa", "signed by 'server'");
    expect(f, &(struct certificate_spec){.name = IDENTITY_NAME}, false, CA_FILE, "aa",
           TOKEN_IS_MISSING);
}

static void wrong_files_are_named(void **state)
{
    struct fixture *f = *state;
    struct error error;
    assert_null(trust_new(&(struct trust_options){.ca_file = "/nowhere/ca.pem"}, &error));
    assert_non_null(strstr(error.message, "/nowhere/ca.pem"));
    assert_null(trust_new(&(struct trust_options){.cert_file = f->ca}, &error)); /* has no key */
    assert_non_null(strstr(error.message, f->ca));
}

static void pins_are_read_and_written(void **state)
{
    unsigned char pin[PIN_BYTES], again[PIN_BYTES];
    char text[PIN_TEXT];
    (void)state;
    for (unsigned i = 0; i < 1000; i++) {
        for (unsigned j = 0; j < PIN_BYTES; j++)
            pin[j] = (unsigned char)((i * 40503U + j) * 2654435761U >> 20);
        pin_print(pin, text);
        assert_int_equal(strlen(text), PIN_TEXT - 1);
        assert_true(pin_parse(text, again));
        assert_memory_equal(pin, again, PIN_BYTES);
        text[i % (PIN_TEXT - 1)] = '=';
        assert_false(pin_parse(text, again));
        text[i % (PIN_TEXT - 1)] = '\0';
        assert_false(pin_parse(text, again));
    }
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(the_pinned_key_is_enough),
        TEST(a_pinned_authority_signs_for_names),
        TEST(a_known_authority_signs_for_names),
        TEST(wrong_files_are_named),
        cmocka_unit_test(pins_are_read_and_written),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
