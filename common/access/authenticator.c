/* 1. authenticator_new() reads root.token. If the file is missing, it is made with a random key.
 *    link() gives it its name, so two servers with one folder agree on the key.
 * 2. authenticator_refresh() reads the files again. If one has changed, the version changes.
 * 3. authenticator_decide() sees the new version, and looks for the token among the revoked
 *    ones. */
#include "access/authenticator.h"

#include <errno.h>
#include <fcntl.h>
#include <openssl/crypto.h>
#include <openssl/rand.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "base/folders.h"
#include "base/stored_format.h"
#include "base/utf8.h"
#include "tls/advice.h"

enum {
    PATH_ROOM = 1100,
    LINE_ROOM = 256,
    TOKEN_FILE_ROOM = 16384,
    REVOKED_FORMAT = 1,
    REVOKED_MAX = 100000
};

struct revoked {
    uint32_t *ids;
    size_t n;
};

struct authenticator {
    char folder[PATH_ROOM - 40];
    char root_path[PATH_ROOM], revoked_path[PATH_ROOM];
    pthread_mutex_t lock; /* protects the fields up to `revoked` */
    bool has_pin;
    unsigned char pin[PIN_BYTES];
    unsigned char key[TOKEN_KEY_BYTES];
    struct revoked revoked;
    struct stamp root_stamp; /* tells whether root.token has changed since it was read */
    struct stamp revoked_stamp;
    atomic_uint version;
};

/* -- Files -- */

enum code token_read(const char *path, char text[static TOKEN_TEXT_MAX], struct error *error)
{
    char content[TOKEN_FILE_ROOM];
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return error_system(error, "read '%s'", path);
    const size_t n = fread(content, 1, sizeof content - 1, file);
    enum code code = ferror(file) ? error_system(error, "read '%s'", path) : CODE_OK;
    fclose(file);
    content[n] = '\0';
    token_extract(content, text);
    if (code == CODE_OK && text_has_several_tokens(content))
        code = error_set(error, CODE_INVALID_ARGUMENT,
                         "cannot use '%s': it contains several tokens. Keep only one", path);
    OPENSSL_cleanse(content, sizeof content);
    if (code == CODE_OK && strlen(text) == 0)
        code =
            error_set(error, CODE_INVALID_ARGUMENT, "cannot use '%s': it contains no token", path);
    return code;
}

/* replace: false leaves a file that exists. */
static enum code write_root(const char *folder, const unsigned char *pin,
                            const unsigned char key[static TOKEN_KEY_BYTES], bool replace,
                            struct error *error)
{
    char text[TOKEN_TEXT_MAX + 1];
    token_root(pin, key, text);
    memcpy(text + strlen(text), "\n", 2);
    const bool written = folder_write_file(folder, ROOT_TOKEN_FILE, text, replace);
    OPENSSL_cleanse(text, sizeof text);
    if (written || (!replace && errno == EEXIST))
        return CODE_OK;
    return error_system(error, "write '%s/" ROOT_TOKEN_FILE "'", folder);
}

enum code root_token_write(const char *folder, const unsigned char *pin,
                           const unsigned char key[static TOKEN_KEY_BYTES], struct error *error)
{
    return write_root(folder, pin, key, true, error);
}

static enum code revoked_add(struct revoked *revoked, const char *id)
{
    if (revoked->n % 64 == 0) {
        uint32_t *more = revoked->n < REVOKED_MAX
                             ? realloc(revoked->ids, (revoked->n + 64) * sizeof *more)
                             : NULL;
        if (more == NULL)
            return CODE_RESOURCE_EXHAUSTED;
        revoked->ids = more;
    }
    char text[TOKEN_ID_MAX] = "";
    memcpy(text, id, TOKEN_ID_MAX - 1);
    revoked->ids[revoked->n++] = (uint32_t)strtoul(text, NULL, 16);
    return CODE_OK;
}

/* Each id before a '#' counts, whatever separates it from the others. If `echo ID >>` has added it to
 * a line without an end, nothing does: the "C" of "UTC" is a digit, too. */
static enum code read_revoked_line(char *text, struct revoked *revoked)
{
    static const char digits[] = "0123456789abcdefABCDEF";
    enum code code = CODE_OK;
    const char *at = utf8_skip_mark(strsep(&text, "#"));
    at += strspn(at, " \t");
    if (*at != '\0' && strspn(at, digits) != TOKEN_ID_MAX - 1)
        return CODE_MALFORMED;
    while (code == CODE_OK && *at != '\0') {
        const size_t n = strspn(at, digits);
        for (size_t i = n % (TOKEN_ID_MAX - 1); code == CODE_OK && i < n; i += TOKEN_ID_MAX - 1)
            code = revoked_add(revoked, at + i);
        at += n + strcspn(at + n, digits);
    }
    return code;
}

static enum code read_revoked_lines(const char *path, char *text, struct revoked *revoked,
                                    struct error *error)
{
    for (size_t number = 1; *text != '\0'; number++) {
        char *line = text;
        char *end = line + strcspn(line, "\r\n\v\f");
        text = end + (strncmp(end, "\r\n", 2) == 0 ? 2 : *end != '\0');
        *end = '\0';
        const enum code code = read_revoked_line(line, revoked);
        if (code == CODE_RESOURCE_EXHAUSTED)
            return error_set(error, code, "cannot read '%s': it has more than %d ids", path,
                             REVOKED_MAX);
        if (code != CODE_OK)
            return error_set(error, code,
                             "cannot read '%s': line %zu does not begin with the id of a token. "
                             "Correct the line, and save the file as UTF-8",
                             path, number);
    }
    return CODE_OK;
}

static enum code read_revoked(const char *path, struct revoked *revoked, struct error *error)
{
    char *text = NULL;
    size_t room = 0;
    enum code code = stored_format_check_file(path, REVOKED_FORMAT, error);
    if (code != CODE_OK)
        return code;
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return errno == ENOENT ? CODE_OK : error_system(error, "read '%s'", path);
    const ssize_t n = getdelim(&text, &room, '\0', file);
    if (n > 0 && text[n - 1] == '\0')
        code = error_set(error, CODE_MALFORMED,
                         "cannot read '%s': it contains a zero byte, as UTF-16 does; save the file "
                         "as UTF-8",
                         path);
    else if (!feof(file))
        code = error_system(error, "read '%s'", path);
    else if (n > 0)
        code = read_revoked_lines(path, text, revoked, error);
    free(text);
    fclose(file);
    return code;
}

/* -- The authenticator -- */

static enum code read_root(const char *path, struct token *root, struct error *error)
{
    char text[TOKEN_TEXT_MAX];
    enum code code = token_read(path, text, error);
    if (code != CODE_OK)
        return code;
    code = token_parse(text, root, error);
    if (code == CODE_OK && root->n_rules > 0)
        code = error_set(error, CODE_INVALID_ARGUMENT, "the token has rules");
    if (code != CODE_OK)
        error_prefix(error, "cannot use '%s': ", path);
    OPENSSL_cleanse(text, sizeof text);
    return code;
}

enum code token_files_check(const char *folder, size_t more_ids, struct token *root,
                            struct error *error)
{
    char path[PATH_ROOM];
    struct revoked revoked = {NULL, 0};
    snprintf(path, sizeof path, "%s/" ROOT_TOKEN_FILE, folder);
    enum code code = read_root(path, root, error);
    snprintf(path, sizeof path, "%s/" REVOKED_FILE, folder);
    if (code == CODE_OK)
        code = read_revoked(path, &revoked, error);
    if (code == CODE_OK && more_ids > 0 && revoked.n + more_ids > REVOKED_MAX)
        code = error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot extend '%s': it may have %d ids. Remove those of expired tokens",
                         path, REVOKED_MAX);
    free(revoked.ids);
    return code;
}

/* An editor may have saved the last line without its end. */
static bool lacks_final_newline(int fd)
{
    char last = 0;
    const off_t size = lseek(fd, 0, SEEK_END);
    return size != 0 && (pread(fd, &last, 1, size - 1) != 1 || last != '\n');
}

enum code token_revoke(const char *folder, uint32_t id, struct error *error)
{
    char path[PATH_ROOM];
    char line[LINE_ROOM];
    char now[TIME_TEXT_MAX];
    snprintf(path, sizeof path, "%s/" REVOKED_FILE, folder);
    int fd = open(path, O_RDWR | O_CREAT | O_APPEND | O_NOFOLLOW | O_CLOEXEC, 0600);
    if (fd < 0)
        return error_system(error, "write '%s'", path);
    int n = snprintf(line, sizeof line, "%s%08x revoked %s\n", lacks_final_newline(fd) ? "\n" : "",
                     id, time_text((uint64_t)time(NULL), now));
    bool written =
        folder_give_to_owner(folder, fd) && write(fd, line, (size_t)n) == n && fsync(fd) == 0;
    if (!written)
        error_system(error, "write '%s'", path);
    close(fd);
    return written ? CODE_OK : error->code;
}

/* The authenticator is locked. */
static enum code read_token_files(struct authenticator *authenticator, struct error *error)
{
    struct token root;
    struct revoked revoked = {NULL, 0};
    enum code code = read_root(authenticator->root_path, &root, error);
    if (code == CODE_OK)
        code = read_revoked(authenticator->revoked_path, &revoked, error);
    if (code == CODE_OK) {
        memcpy(authenticator->key, root.key, sizeof root.key);
        memcpy(authenticator->pin, root.pin, sizeof root.pin);
        authenticator->has_pin = root.has_pin;
        struct revoked old = authenticator->revoked;
        authenticator->revoked = revoked;
        revoked = old;
        atomic_fetch_add(&authenticator->version, 1);
    }
    free(revoked.ids);
    OPENSSL_cleanse(&root, sizeof root);
    return code;
}

enum code authenticator_refresh(struct authenticator *authenticator, struct error *error)
{
    enum code code = CODE_OK;
    pthread_mutex_lock(&authenticator->lock);
    /* Unknown peers cause this check with each connection, so it must be cheap. */
    const bool root_changed = stamp_renew(&authenticator->root_stamp, authenticator->root_path);
    if (stamp_renew(&authenticator->revoked_stamp, authenticator->revoked_path) || root_changed)
        code = read_token_files(authenticator, error);
    if (code != CODE_OK)
        authenticator->root_stamp.size =
            -1; /* no file has this size: the next call reads them again */
    pthread_mutex_unlock(&authenticator->lock);
    return code;
}

enum code authenticator_set_pin(struct authenticator *authenticator,
                                const unsigned char pin[static PIN_BYTES], struct error *error)
{
    enum code code =
        authenticator_refresh(authenticator, error); /* the tool may have written a new key */
    pthread_mutex_lock(&authenticator->lock);
    if (code == CODE_OK &&
        (!authenticator->has_pin || memcmp(authenticator->pin, pin, PIN_BYTES) != 0))
        code = write_root(authenticator->folder, pin, authenticator->key, true, error);
    if (code == CODE_OK) {
        memcpy(authenticator->pin, pin, PIN_BYTES);
        authenticator->has_pin = true;
    }
    pthread_mutex_unlock(&authenticator->lock);
    return code;
}

struct authenticator *authenticator_new(const char *folder,
                                        const unsigned char pin[static PIN_BYTES],
                                        struct error *error)
{
    unsigned char key[TOKEN_KEY_BYTES];
    struct authenticator *authenticator = calloc(1, sizeof *authenticator);
    if (authenticator == NULL || RAND_bytes(key, sizeof key) != 1) {
        error_set(error, CODE_UNAVAILABLE, "no memory for tokens");
        free(authenticator);
        return NULL;
    }
    snprintf(authenticator->folder, sizeof authenticator->folder, "%s", folder);
    snprintf(authenticator->root_path, PATH_ROOM, "%s/" ROOT_TOKEN_FILE, folder);
    snprintf(authenticator->revoked_path, PATH_ROOM, "%s/" REVOKED_FILE, folder);
    pthread_mutex_init(&authenticator->lock, NULL);
    enum code code = CODE_OK;
    if (access(authenticator->root_path, F_OK) != 0)
        code = write_root(authenticator->folder, pin, key, false, error);
    OPENSSL_cleanse(key, sizeof key);
    if (code == CODE_OK)
        code = authenticator_set_pin(authenticator, pin, error);
    if (code == CODE_OK)
        return authenticator;
    authenticator_free(authenticator);
    return NULL;
}

void authenticator_free(struct authenticator *authenticator)
{
    if (authenticator == NULL)
        return;
    pthread_mutex_destroy(&authenticator->lock);
    free(authenticator->revoked.ids);
    OPENSSL_cleanse(authenticator->key, sizeof authenticator->key);
    free(authenticator);
}

/* -- Principals -- */

void principal_trusted(struct principal *principal)
{
    *principal = (struct principal){.trusted = true};
    rights_all(&principal->rights);
}

static void principal_set(struct principal *principal, const struct token *token)
{
    principal->rights = token->rights;
    principal->quota = token->quota;
    memcpy(principal->note, token->note, sizeof principal->note);
}

/* The lock is held. */
static bool is_revoked(const struct authenticator *authenticator, const struct token_ids *ids)
{
    if (ids->n == 0) /* a certificate */
        return false;
    if (ids->at[0] != token_id(authenticator->key))
        return true;
    for (size_t i = 0; i < authenticator->revoked.n; i++)
        for (size_t k = 0; k < ids->n; k++)
            if (authenticator->revoked.ids[i] == ids->at[k])
                return true;
    return false;
}

static enum code refuse_revoked(const struct principal *principal, struct error *error)
{
    return error_set(error, CODE_UNAUTHENTICATED,
                     "the token %s was revoked; make a new one with 'gradfoldctl token new'",
                     principal->id);
}

enum code authenticator_admit(struct authenticator *authenticator, const char *text, uint64_t now_s,
                              struct principal *principal, struct error *error)
{
    struct token token;
    *principal = (struct principal){.version = atomic_load(&authenticator->version)};
    if (text == NULL || text[0] == '\0')
        return error_set(error, CODE_UNAUTHENTICATED, TOKEN_IS_MISSING);
    if (token_parse(text, &token, error) != CODE_OK)
        return error->code = CODE_UNAUTHENTICATED;
    token_id_text(token_id(token.key), principal->id);
    if (token.unknown.n > 0)
        return error_set(error, CODE_UNAUTHENTICATED,
                         "the token %s has the rule '%.*s', which this server does not support; "
                         "upgrade the server",
                         principal->id, (int)token.unknown.n, token.unknown.text);
    pthread_mutex_lock(&authenticator->lock);
    bool right = token_verify(&token, authenticator->key, &principal->ids);
    bool revoked = right && is_revoked(authenticator, &principal->ids);
    pthread_mutex_unlock(&authenticator->lock);
    if (right)
        principal_set(principal, &token);
    OPENSSL_cleanse(&token, sizeof token);
    if (!right)
        return error_set(
            error, CODE_UNAUTHENTICATED,
            "the token %s was not issued by this server; make a new one with 'gradfoldctl "
            "token new'",
            principal->id);
    if (revoked)
        return refuse_revoked(principal, error);
    return authenticator_decide(authenticator, principal, &(struct access){VERB_METRICS, "", 0},
                                now_s, error);
}

enum code authenticator_decide(struct authenticator *authenticator, struct principal *principal,
                               const struct access *asked, uint64_t now_s, struct error *error)
{
    if (principal->trusted)
        return CODE_OK;
    unsigned version = atomic_load_explicit(&authenticator->version, memory_order_relaxed);
    if (principal->version != version) {
        pthread_mutex_lock(&authenticator->lock);
        bool revoked = is_revoked(authenticator, &principal->ids);
        pthread_mutex_unlock(&authenticator->lock);
        if (revoked)
            return refuse_revoked(principal, error);
        principal->version = version;
    }
    enum denial denial =
        access_allows(&principal->rights, asked->verb, asked->job, asked->worker, now_s);
    return access_explain(denial, &principal->rights, principal->id, asked->verb, asked->job,
                          asked->worker, now_s, error);
}

enum code principal_from_rules(const char *rules, struct principal *principal, struct error *error)
{
    struct token token;
    enum code code = token_parse_rules(rules, &token, error);
    *principal = (struct principal){.trusted = false};
    if (code == CODE_OK)
        principal_set(principal, &token);
    return code;
}
