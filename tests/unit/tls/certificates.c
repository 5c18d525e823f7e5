#include "certificates.h"

#include <dirent.h>
#include <openssl/evp.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cmocka.h>

static void extend(X509 *certificate, int nid, const char *value)
{
    X509V3_CTX context;
    X509V3_set_ctx_nodb(&context);
    X509V3_set_ctx(&context, certificate, certificate, NULL, NULL, 0);
    X509_EXTENSION *extension = X509V3_EXT_conf_nid(NULL, &context, nid, value);
    assert_non_null(extension);
    assert_int_equal(X509_add_ext(certificate, extension, -1), 1);
    X509_EXTENSION_free(extension);
}

struct certificate certificate_make(const struct certificate_spec *spec)
{
    static long serial = 1;
    struct certificate made = {EVP_EC_gen("P-256"), X509_new()};
    X509 *x = made.x509;
    const struct certificate *issuer = spec->issuer ? spec->issuer : &made;
    assert_non_null(made.key);
    X509_set_version(x, X509_VERSION_3);
    ASN1_INTEGER_set(X509_get_serialNumber(x), serial++);
    X509_gmtime_adj(X509_getm_notBefore(x), spec->begins_s);
    X509_gmtime_adj(X509_getm_notAfter(x), spec->ends_s ? spec->ends_s : 365 * DAY_S);
    X509_NAME *subject = X509_NAME_new();
    X509_NAME_add_entry_by_txt(subject, "CN", MBSTRING_ASC, (const unsigned char *)spec->name, -1,
                               -1, 0);
    X509_set_subject_name(x, subject);
    X509_NAME_free(subject);
    X509_set_issuer_name(x, X509_get_subject_name(issuer->x509));
    X509_set_pubkey(x, made.key);
    extend(x, NID_basic_constraints, spec->authority ? "critical,CA:TRUE" : "critical,CA:FALSE");
    if (spec->usage)
        extend(x, NID_ext_key_usage, spec->usage);
    if (spec->hosts)
        extend(x, NID_subject_alt_name, spec->hosts);
    assert_true(X509_sign(x, issuer->key, EVP_sha256()) > 0);
    return made;
}

void certificate_free(struct certificate *certificate)
{
    EVP_PKEY_free(certificate->key);
    X509_free(certificate->x509);
}

const char *folder_make(char path[static 64])
{
    snprintf(path, 64, "/tmp/gradfold-tls-XXXXXX");
    assert_non_null(mkdtemp(path));
    return path;
}

void folder_remove(const char *path)
{
    char file[512];
    DIR *folder = opendir(path);
    assert_non_null(folder);
    for (const struct dirent *entry; (entry = readdir(folder));) {
        snprintf(file, sizeof file, "%s/%s", path, entry->d_name);
        unlink(file);
    }
    closedir(folder);
    assert_int_equal(rmdir(path), 0);
}

const char *pem_write(char path[static 128], const char *folder, const char *name, mode_t mode,
                      const EVP_PKEY *key, const X509 *first, const X509 *second)
{
    char temporary[160];
    snprintf(path, 128, "%s/%s", folder, name);
    snprintf(temporary, sizeof temporary, "%s.new", path);
    FILE *file = fopen(temporary, "w");
    assert_non_null(file);
    if (key)
        assert_int_equal(PEM_write_PrivateKey(file, key, NULL, NULL, 0, NULL, NULL), 1);
    if (first)
        assert_int_equal(PEM_write_X509(file, first), 1);
    if (second)
        assert_int_equal(PEM_write_X509(file, second), 1);
    assert_int_equal(fclose(file), 0);
    assert_int_equal(chmod(temporary, mode), 0);
    assert_int_equal(rename(temporary, path), 0);
    return path;
}
