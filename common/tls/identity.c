/* 1. The folder and its parents are made. The folder gets mode 0700.
 * 2. A new key and its certificate are written to identity.pem. If another server was faster, its
 *    file is used.
 *
 * Clients check the key, not the certificate (tls/trust.c). So the names and dates in the
 * certificate mean nothing to them, and it never has to be renewed. */
#include "tls/identity.h"

#include <errno.h>
#include <openssl/evp.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/folders.h"
#include "base/settings.h"

bool identity_default(char path[static IDENTITY_PATH_MAX])
{
    const char *systemd = system_variable("STATE_DIRECTORY");
    const char *state = system_variable("XDG_STATE_HOME");
    const char *home = system_variable("HOME");
    int n = -1;
    if (systemd && systemd[0] == '/')
        n = snprintf(path, IDENTITY_PATH_MAX, "%.*s", (int)strcspn(systemd, ":"), systemd);
    else if (state && state[0] == '/')
        n = snprintf(path, IDENTITY_PATH_MAX, "%s/gradfold", state);
    else if (home && home[0] == '/')
        n = snprintf(path, IDENTITY_PATH_MAX, "%s/.local/state/gradfold", home);
    return n > 0 && n < IDENTITY_PATH_MAX;
}

/* -- The certificate -- */

static bool add_extension(X509 *certificate, int nid, const char *value)
{
    X509V3_CTX context;
    X509V3_set_ctx_nodb(&context);
    X509V3_set_ctx(&context, certificate, certificate, NULL, NULL, 0);
    X509_EXTENSION *extension = X509V3_EXT_conf_nid(NULL, &context, nid, value);
    bool added = extension && X509_add_ext(certificate, extension, -1) == 1;
    X509_EXTENSION_free(extension);
    return added;
}

static bool set_serial(X509 *certificate)
{
    BIGNUM *number = BN_new();
    bool set = number && BN_rand(number, 127, BN_RAND_TOP_ONE, BN_RAND_BOTTOM_ANY) == 1 &&
               BN_to_ASN1_INTEGER(number, X509_get_serialNumber(certificate));
    BN_free(number);
    return set;
}

static X509 *sign_own(EVP_PKEY *key)
{
    static const unsigned char name[] = IDENTITY_NAME;
    X509 *certificate = X509_new();
    if (!certificate)
        return NULL;
    X509_NAME *subject = X509_NAME_new();
    const EVP_MD *digest = EVP_PKEY_is_a(key, "ED25519") ? NULL : EVP_sha256(); /* has its own */
    bool ok =
        subject && X509_set_version(certificate, X509_VERSION_3) == 1 && set_serial(certificate) &&
        ASN1_TIME_set_string(X509_getm_notBefore(certificate), "20200101000000Z") == 1 &&
        ASN1_TIME_set_string(X509_getm_notAfter(certificate), "99991231235959Z") == 1 &&
        X509_NAME_add_entry_by_txt(subject, "CN", MBSTRING_ASC, name, -1, -1, 0) == 1 &&
        X509_set_subject_name(certificate, subject) == 1 &&
        X509_set_issuer_name(certificate, subject) == 1 && X509_set_pubkey(certificate, key) == 1 &&
        add_extension(certificate, NID_subject_key_identifier, "hash") &&
        add_extension(certificate, NID_basic_constraints, "critical,CA:FALSE") &&
        add_extension(certificate, NID_key_usage, "critical,digitalSignature") &&
        add_extension(certificate, NID_ext_key_usage, "serverAuth") &&
        add_extension(certificate, NID_subject_alt_name, "DNS:gradfoldd") &&
        X509_sign(certificate, key, digest) > 0;
    X509_NAME_free(subject);
    if (ok)
        return certificate;
    X509_free(certificate);
    return NULL;
}

/* -- The files -- */

/* Returns false and sets errno if that fails. key: NULL if it could not be made. */
static bool write_identity(const char *folder, EVP_PKEY *key, bool replace)
{
    char *pem = NULL;
    BIO *memory = BIO_new(BIO_s_secmem());
    X509 *certificate = key ? sign_own(key) : NULL;
    const bool is_ready = memory && certificate &&
                          PEM_write_bio_PrivateKey(memory, key, NULL, NULL, 0, NULL, NULL) == 1 &&
                          PEM_write_bio_X509(memory, certificate) == 1 &&
                          BIO_write(memory, "", 1) == 1 && BIO_get_mem_data(memory, &pem) > 0;
    const bool written = is_ready && folder_write_file(folder, IDENTITY_FILE, pem, replace);
    const int reason = is_ready ? errno : ENOMEM;
    X509_free(certificate);
    BIO_free(memory);
    errno = reason;
    return written;
}

enum code identity_open(const char *folder, bool *made, struct error *error)
{
    char path[IDENTITY_PATH_MAX + 16];
    bool new;
    *made = false;
    if (strlen(folder) >= IDENTITY_PATH_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "the path of the identity is too long");
    snprintf(path, sizeof path, "%s/" IDENTITY_FILE, folder);
    if (access(path, F_OK) == 0)
        return CODE_OK;
    EVP_PKEY *key = EVP_EC_gen("P-256");
    *made = folders_make(folder, &new) && write_identity(folder, key, false);
    const int reason = errno;
    EVP_PKEY_free(key);
    if (*made || reason == EEXIST)
        return CODE_OK;
    return error_set(
        error, CODE_UNAVAILABLE,
        "cannot make an identity in '%s': %s; choose a different directory with --identity", folder,
        strerror(reason));
}

static bool has_key(const char *folder, const EVP_PKEY *key)
{
    char path[IDENTITY_PATH_MAX + 16];
    snprintf(path, sizeof path, "%s/" IDENTITY_FILE, folder);
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return false;
    X509 *certificate = PEM_read_X509(file, NULL, NULL, NULL);
    fclose(file);
    const bool is_equal = certificate && EVP_PKEY_eq(X509_get0_pubkey(certificate), key) == 1;
    X509_free(certificate);
    return is_equal;
}

/* Any 32 bytes are a key of Ed25519, which is not true of P-256. */
enum code identity_from_seed(const char *folder,
                             const unsigned char seed[static IDENTITY_SEED_BYTES], bool *made,
                             struct error *error)
{
    bool new;
    *made = false;
    if (strlen(folder) >= IDENTITY_PATH_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "the path of the identity is too long");
    EVP_PKEY *key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, IDENTITY_SEED_BYTES);
    if (key == NULL)
        return error_set(error, CODE_UNAVAILABLE, "OpenSSL cannot make a key of Ed25519");
    enum code code = CODE_OK;
    if (!has_key(folder, key)) {
        *made = folders_make(folder, &new) && write_identity(folder, key, true);
        if (!*made)
            code = error_system(error, "write an identity to '%s'", folder);
    }
    EVP_PKEY_free(key);
    return code;
}
