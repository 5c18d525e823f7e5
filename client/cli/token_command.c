/* gradfoldctl token: makes, shows and revokes tokens. It works on files, without a connection.
 *
 * A new token comes from a wider one: that of --from or of the environment, else the root token of
 * the server on this machine. */
#include <errno.h>
#include <inttypes.h>
#include <openssl/hmac.h>
#include <openssl/rand.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "access/authenticator.h"
#include "access/environment.h"
#include "base/settings.h"
#include "command.h"
#include "tls/credentials.h"
#include "tls/identity.h"

#define SERVICE_FOLDER "/var/lib/gradfold" /* state folder of the systemd service */

enum {
    MONTH_S = 30 * 86400,
    SECRETS_WAIT_MS = 3000, /* how long to wait for the secrets of a server that has just started */
    SECRETS_POLL_MS = 20,
    SECRET_CHARACTERS_MIN = 32,
    SECRET_CHARACTERS_MAX = 1024
};

static const char *const role_words[] = {"metrics", "reader", "worker", "admin", NULL};

const struct command_option token_options[] = {
    {.name = "job",
     .letter = 'j',
     .value = "NAME",
     .kind = OPTION_TEXT,
     .help = "with new: limit the token to this job. 'NAME*' allows all jobs whose names\n"
             "start with NAME"},
    {.name = "role",
     .letter = 'r',
     .value = "ROLE",
     .kind = OPTION_WORD,
     .words = role_words,
     .help = "with new: what the token allows. 'metrics' can only read /metrics, 'reader'\n"
             "can also read jobs and sums, 'worker' can also create jobs and push, and\n"
             "'admin' can also close rounds and delete jobs\n"
             "[default: worker]"},
    {.name = "worker",
     .letter = 'w',
     .value = "NUMBERS",
     .kind = OPTION_TEXT,
     .help = "with new: allow pushes only under these worker numbers, such as 2 or 0-3.\n"
             "The torch.distributed backend cannot use such a token"},
    {.name = "each",
     .kind = OPTION_SWITCH,
     .help = "with new: print a separate token for each number in --worker"},
    {.name = "for",
     .letter = 'f',
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = 60000,
     .max = UINT64_C(36500) * 86400000,
     .help = "with new: the token expires after this time, such as 12h or 7d\n"
             "[default: 30d]"},
    {.name = "memory",
     .letter = 'm',
     .value = "BYTES",
     .kind = OPTION_BYTES,
     .min = 1,
     .max = UINT64_C(1) << 60,
     .help = "with new: limit the server memory that all jobs of the token can reserve\n"
             "together, such as 8GiB"},
    {.name = "note",
     .letter = 'n',
     .value = "WHO",
     .kind = OPTION_TEXT,
     .help = "with new: the name of the token's holder, which the server logs"},
    {.name = "from",
     .value = "FILE",
     .kind = OPTION_PATH,
     .help = "with new or show: use the token in this file\n"
             "[default: GRADFOLD_TOKEN, GRADFOLD_TOKEN_FILE, then the server's root token]"},
    {.name = "identity",
     .value = "DIR",
     .kind = OPTION_PATH,
     .variable = "GRADFOLDD_IDENTITY",
     .help = "directory with the server's key, as given to gradfoldd --identity.\n"
             "With this option, but not with its variable, new ignores GRADFOLD_TOKEN\n"
             "and GRADFOLD_TOKEN_FILE, and derives the token from the root token"},
    {.name = "all",
     .kind = OPTION_SWITCH,
     .help = "with revoke: revoke every token that was ever created"},
    {.name = "from-secret",
     .kind = OPTION_SWITCH,
     .help = "with init: derive the key and the root token from a secret on standard\n"
             "input. This replaces a different identity in DIR"},
    {.name = "quiet",
     .letter = 'q',
     .kind = OPTION_SWITCH,
     .help = "with new: print only the token, without 'export GRADFOLD_TOKEN='"},
    OPTION_HELP,
};

static enum exit_status fail(enum exit_status status, const char *verb, const struct error *error)
{
    return print_failure(status, "cannot %s: %s", verb, error->message);
}

/* -- Where the server's secrets are -- */

/* Returns the path, which is valid until the next call. */
static const char *path_in(const char *folder, const char *name)
{
    static char path[IDENTITY_PATH_MAX + 16];
    snprintf(path, sizeof path, "%s/%s", folder, name);
    return path;
}

/* `gradfoldd & gradfoldctl token new` must work, although the first start makes the secrets. */
static void wait_for_secrets(const char *folder)
{
    for (int ms = 0; ms < SECRETS_WAIT_MS && access(SERVICE_FOLDER, F_OK) != 0 &&
                     access(path_in(folder, ROOT_TOKEN_FILE), F_OK) != 0;
         ms += SECRETS_POLL_MS)
        nanosleep(&(struct timespec){.tv_nsec = SECRETS_POLL_MS * 1000000L}, NULL);
}

/* Finds the folder of --identity, of this user's server, or of the service. */
static enum exit_status find_folder(const struct command_line *line,
                                    char folder[static IDENTITY_PATH_MAX])
{
    const char *given = command_line_text(line, "identity");
    if (given == NULL && identity_default(folder)) {
        wait_for_secrets(folder);
        if (access(path_in(folder, ROOT_TOKEN_FILE), F_OK) == 0)
            return STATUS_DONE;
    }
    if (snprintf(folder, IDENTITY_PATH_MAX, "%s", given != NULL ? given : SERVICE_FOLDER) >=
        IDENTITY_PATH_MAX)
        return print_failure(STATUS_USAGE, "--identity: the path is too long");
    if (access(path_in(folder, ROOT_TOKEN_FILE), F_OK) == 0)
        return STATUS_DONE;
    if (given == NULL && access(folder, F_OK) == 0 && access(folder, X_OK) != 0) {
        print_failure(STATUS_FILE, "cannot read the secrets in '%s': permission denied", folder);
        print_hint("run the command with sudo");
    } else {
        print_failure(STATUS_FILE, "cannot find a server's secrets in '%s'", folder);
        print_hint("run this command as the user who runs gradfoldd, or set GRADFOLD_TOKEN. "
                   "gradfoldd creates its secrets when it is started with an address such as "
                   "--listen 0.0.0.0:7433");
    }
    return STATUS_FILE;
}

static enum exit_status read_file(const char *path, char text[static TOKEN_TEXT_MAX])
{
    struct error error;
    if (token_read(path, text, &error) == CODE_OK)
        return STATUS_DONE;
    return print_failure(STATUS_FILE, "%s", error.message);
}

/* Reads the token of --from, of the environment, or else the root token. wants_root: ignore the
 * environment's token. */
static enum exit_status read_token(const struct command_line *line, bool wants_root,
                                   char text[static TOKEN_TEXT_MAX])
{
    const char *file = command_line_text(line, "from");
    char folder[IDENTITY_PATH_MAX];
    struct error error;
    if (file != NULL)
        return read_file(file, text);
    if (!wants_root) {
        if (token_of_environment(text, &error) != CODE_OK)
            return print_failure(STATUS_USAGE, "%s", error.message);
        if (text[0] != '\0')
            return STATUS_DONE;
    }
    enum exit_status status = find_folder(line, folder);
    return status == STATUS_DONE ? read_file(path_in(folder, ROOT_TOKEN_FILE), text) : status;
}

static enum code read_pin_of_folder(const char *folder, unsigned char pin[static PIN_BYTES],
                                    struct error *error)
{
    const char *path = path_in(folder, IDENTITY_FILE);
    struct credentials *credentials =
        credentials_new(&(struct credentials_files){.certificate = path, .key = path}, error);
    if (credentials == NULL)
        return error->code;
    credentials_pin(credentials, pin);
    credentials_free(credentials);
    return CODE_OK;
}

/* The same order as in find_folder(), but without waiting for a server that starts. */
static void find_own_folder(char folder[static IDENTITY_PATH_MAX])
{
    if (identity_default(folder) && access(path_in(folder, ROOT_TOKEN_FILE), F_OK) == 0)
        return;
    snprintf(folder, IDENTITY_PATH_MAX, SERVICE_FOLDER);
}

bool own_token_read(const struct running_server *server, char text[static TOKEN_TEXT_MAX])
{
    const char *given = setting_text(SETTING_IDENTITY);
    char folder[IDENTITY_PATH_MAX];
    struct token token;
    if (token_of_environment(text, NULL) != CODE_OK || text[0] != '\0')
        return false;
    if (server != NULL)
        snprintf(folder, sizeof folder, "%.1000s/identity", server->directory.server_path);
    else if (given != NULL)
        snprintf(folder, sizeof folder, "%s", given);
    else
        find_own_folder(folder);
    if (token_read(path_in(folder, ROOT_TOKEN_FILE), text, NULL) != CODE_OK)
        return false;
    if (token_parse(text, &token, NULL) != CODE_OK || !token.has_pin)
        return false;
    /* With --tls-cert, the token can pin an authority, which also signs the servers of others. */
    unsigned char own_pin[PIN_BYTES];
    struct error error;
    if (read_pin_of_folder(folder, own_pin, &error) != CODE_OK)
        return false;
    return memcmp(token.pin, own_pin, PIN_BYTES) == 0;
}

/* -- new -- */

/* Appends ",NAME=VALUE", or nothing without a value. */
static void add_rule(char rules[static TOKEN_TEXT_MAX], const char *name, const char *value)
{
    size_t n = strlen(rules);
    if (value != NULL)
        snprintf(rules + n, TOKEN_TEXT_MAX - n, "%s%s=%s", n > 0 ? "," : "", name, value);
}

/* Makes a token as the options say. A default never asks for more than the token `from` allows,
 * unless that token has expired: a new token from it would be useless. */
static enum code make_token(const struct command_line *line, const char *from, const char *workers,
                            char made[static TOKEN_TEXT_MAX], struct error *error)
{
    char rules[TOKEN_TEXT_MAX] = "";
    char until[40];
    char memory[24];
    struct tm parts;
    struct token token;
    const char *role = command_line_text(line, "role");
    const bool given = command_line_text(line, "for") != NULL;
    const time_t now = time(NULL);
    const time_t end = now + (given ? (time_t)(command_line_number(line, "for") / 1000) : MONTH_S);
    if (token_parse(from, &token, error) != CODE_OK)
        return error->code;
    if (command_line_text(line, "memory") != NULL && command_line_text(line, "job") == NULL &&
        token.rights.job_bytes == 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "--memory needs the jobs that it limits, such as --job 'alice-*'");
    const uint64_t from_end = token.rights.until_s;
    const bool ends_first = from_end > (uint64_t)now && from_end <= (uint64_t)end;
    if (role == NULL)
        role = token.rights.role < ROLE_WORKER ? role_name(token.rights.role) : "worker";
    gmtime_r(&end, &parts);
    strftime(until, sizeof until, "%Y-%m-%dT%H:%MZ", &parts);
    snprintf(memory, sizeof memory, "%" PRIu64, command_line_number(line, "memory"));
    add_rule(rules, "job",
             command_line_text(line, "job")); /* the limit of memory applies to these jobs */
    add_rule(rules, "memory", command_line_text(line, "memory") != NULL ? memory : NULL);
    add_rule(rules, "role", role);
    add_rule(rules, "worker", workers);
    add_rule(rules, "until", ends_first && !given ? NULL : until);
    add_rule(rules, "note", command_line_text(line, "note"));
    return token_narrow(from, rules, made, TOKEN_TEXT_MAX, error);
}

static void print_token(const struct command_line *line, const char *token)
{
    printf("%s%s\n", command_line_on(line, "quiet") ? "" : "export GRADFOLD_TOKEN=", token);
}

/* all: a token for all workers of --worker. Prints one for each of them. */
static enum exit_status print_each(const struct command_line *line, const char *from,
                                   const char *all)
{
    char made[TOKEN_TEXT_MAX];
    char number[16];
    struct token token;
    struct error error;
    if (token_parse(all, &token, &error) != CODE_OK || token.rights.worker_max == UINT32_MAX)
        return print_failure(STATUS_USAGE, "--each needs the workers, such as --worker 0-3");
    for (uint32_t i = token.rights.worker_min; i <= token.rights.worker_max; i++) {
        snprintf(number, sizeof number, "%u", i);
        if (make_token(line, from, number, made, &error) != CODE_OK)
            return fail(STATUS_USAGE, "make this token", &error);
        print_token(line, made);
    }
    return STATUS_DONE;
}

static enum exit_status new_token(const struct command_line *line)
{
    char from[TOKEN_TEXT_MAX];
    char made[TOKEN_TEXT_MAX];
    struct error error;
    /* GRADFOLDD_IDENTITY does not ask for the root token, because the image always sets it. */
    const struct option_value *identity = command_line_value(line, "identity");
    const bool wants_root = identity->text != NULL && identity->source == NULL;
    enum exit_status status = read_token(line, wants_root, from);
    if (status != STATUS_DONE)
        return status;
    enum code code = make_token(line, from, command_line_text(line, "worker"), made, &error);
    if (code != CODE_OK) {
        fail(STATUS_USAGE, "make this token", &error);
        if (code == CODE_PERMISSION_DENIED)
            print_hint("ask for less, or make the token on the server's machine, without "
                       "GRADFOLD_TOKEN");
        return STATUS_USAGE;
    }
    if (command_line_on(line, "each"))
        return print_each(line, from, made);
    print_token(line, made);
    return STATUS_DONE;
}

/* -- show -- */

static void show_quota(const struct token *token)
{
    const char *job = token->rights.job;
    const int n = (int)token->quota.job_bytes;
    printf("memory  %s for ", text_bytes(token->quota.bytes).text);
    if (n == 0)
        printf("all jobs together\n");
    else if (job[n - 1] == '\0')
        printf("job %s\n", job);
    else
        printf("jobs %.*s* together\n", n, job);
}

static enum exit_status show_token(const struct command_line *line)
{
    char text[TOKEN_TEXT_MAX];
    char id[TOKEN_ID_MAX];
    char may[RIGHTS_TEXT_MAX];
    struct token token;
    struct error error;
    enum exit_status status = read_token(line, false, text);
    if (status != STATUS_DONE)
        return status;
    if (token_parse(text, &token, &error) != CODE_OK)
        return fail(STATUS_USAGE, "read this token", &error);
    printf("token   %s\nmay     %s\n", token_id_text(token_id(token.key), id),
           rights_text(&token.rights, may));
    if (token.n_rules == 0)
        printf("root    this is the server's root token, from which all others are derived\n");
    if (token.quota.bytes > 0)
        show_quota(&token);
    if (token.note[0] != '\0')
        printf("note    %s\n", token.note);
    if (token.has_pin) {
        char pin[PIN_TEXT];
        pin_print(token.pin, pin);
        printf("server  %s\n", pin);
    }
    return STATUS_DONE;
}

/* -- revoke -- */

/* A new root token has a different key, so that no token of the old one is accepted. */
static enum exit_status revoke_all(const char *folder, const struct token *root)
{
    unsigned char key[TOKEN_KEY_BYTES];
    struct error error;
    if (RAND_bytes(key, sizeof key) != 1)
        return print_failure(STATUS_FAILED,
                             "cannot revoke all tokens: OpenSSL has no random bytes");
    if (root_token_write(folder, root->has_pin ? root->pin : NULL, key, &error) != CODE_OK)
        return fail(STATUS_FILE, "revoke all tokens", &error);
    return STATUS_DONE;
}

/* An id does not tell which server has issued its token, but the token does, if the user has it. */
static bool is_id_of_foreign_token(uint32_t id, const struct token *root)
{
    char text[TOKEN_TEXT_MAX];
    struct token token;
    struct token_ids ids;
    if (token_of_environment(text, NULL) != CODE_OK || token_parse(text, &token, NULL) != CODE_OK)
        return false;
    return token_id(token.key) == id && !token_verify(&token, root->key, &ids);
}

static enum exit_status revoke_one(const char *folder, const struct token *root, const char *text)
{
    struct error error;
    const uint32_t id = (uint32_t)strtoul(text, NULL, 16);
    if (id == token_id(root->key))
        return print_failure(STATUS_USAGE,
                             "cannot revoke '%s': it is the root token, so no present or future "
                             "token would work. To replace the root token, use --all",
                             text);
    if (is_id_of_foreign_token(id, root))
        return print_failure(STATUS_USAGE,
                             "cannot revoke '%s': the token does not come from the root token in "
                             "'%s'. Give the directory of its server with --identity",
                             text, folder);
    if (token_revoke(folder, id, &error) != CODE_OK)
        return fail(STATUS_FILE, "revoke the token", &error);
    return STATUS_DONE;
}

static enum exit_status revoke_tokens(const struct command_line *line)
{
    char folder[IDENTITY_PATH_MAX];
    struct token root;
    struct error error;
    const bool all = command_line_on(line, "all");
    if (all == (line->n_operands > 1))
        return print_failure(STATUS_USAGE, "give the ids of tokens, or --all");
    for (int i = 1; i < line->n_operands; i++)
        if (strlen(line->operands[i]) != TOKEN_ID_MAX - 1 ||
            strspn(line->operands[i], "0123456789abcdef") != TOKEN_ID_MAX - 1)
            return print_failure(STATUS_USAGE,
                                 "'%s' is not the id of a token; `gradfoldctl token show` and the "
                                 "server's log show ids such as 3f9a12bc",
                                 line->operands[i]);
    enum exit_status status = find_folder(line, folder);
    if (status != STATUS_DONE)
        return status;
    if (token_files_check(folder, (size_t)line->n_operands - 1, &root, &error) != CODE_OK)
        return fail(STATUS_FILE, "revoke tokens", &error);
    if (all)
        return revoke_all(folder, &root);
    for (int i = 1; i < line->n_operands; i++) {
        const enum exit_status one = revoke_one(folder, &root, line->operands[i]);
        status = status != STATUS_DONE ? status : one;
    }
    return status;
}

/* -- init -- */

static enum code make_random_secrets(const char *folder, struct error *error)
{
    bool made;
    unsigned char pin[PIN_BYTES];
    if (identity_open(folder, &made, error) != CODE_OK)
        return error->code;
    if (read_pin_of_folder(folder, pin, error) != CODE_OK)
        return error->code;
    struct authenticator *authenticator = authenticator_new(folder, pin, error);
    if (authenticator == NULL)
        return error->code;
    authenticator_free(authenticator);
    return CODE_OK;
}

/* Each use has its own label, so the root token reveals neither the secret nor the TLS key. */
static bool derive_key(const char *secret, const char *label,
                       unsigned char key[static TOKEN_KEY_BYTES])
{
    return HMAC(EVP_sha256(), secret, (int)strlen(secret), (const unsigned char *)label,
                strlen(label), key, NULL) != NULL;
}

static enum code derive_secrets(const char *folder, const char *secret, struct error *error)
{
    bool made;
    unsigned char seed[IDENTITY_SEED_BYTES];
    unsigned char key[TOKEN_KEY_BYTES];
    unsigned char pin[PIN_BYTES];
    char wanted[TOKEN_TEXT_MAX];
    char present[TOKEN_TEXT_MAX];
    if (!derive_key(secret, "gradfold tls key 1", seed) ||
        !derive_key(secret, "gradfold root token 1", key))
        return error_set(error, CODE_UNAVAILABLE, "OpenSSL cannot compute HMAC-SHA-256");
    if (identity_from_seed(folder, seed, &made, error) != CODE_OK)
        return error->code;
    if (made && unlink(path_in(folder, REVOKED_FILE)) != 0 && errno != ENOENT)
        return error_system(error, "remove '%s'", path_in(folder, REVOKED_FILE));
    if (read_pin_of_folder(folder, pin, error) != CODE_OK)
        return error->code;
    token_root(pin, key, wanted);
    const enum code code = token_read(path_in(folder, ROOT_TOKEN_FILE), present, NULL);
    if (code == CODE_OK && strcmp(present, wanted) == 0)
        return CODE_OK;
    return root_token_write(folder, pin, key, error);
}

/* Nobody sees such a character, and the secret would give a different identity with it. */
static bool has_blank_end(const char *secret)
{
    static const char *const blanks[] = {
        " ",      "\t",     "\v",     "\f",     "\u00a0", "\u2000", "\u2001", "\u2002", "\u2003",
        "\u2004", "\u2005", "\u2006", "\u2007", "\u2008", "\u2009", "\u200a", "\u200b", "\u200e",
        "\u200f", "\u2028", "\u2029", "\u202f", "\u205f", "\u2060", "\u3000", "\ufeff"};
    for (size_t i = 0; i < sizeof blanks / sizeof *blanks; i++) {
        const size_t n = strlen(blanks[i]);
        if (strncmp(secret, blanks[i], n) == 0 ||
            strcmp(secret + strlen(secret) - n, blanks[i]) == 0)
            return true;
    }
    return false;
}

/* Makes the secrets before a server starts: for several servers, or for a Secret of Kubernetes. */
static enum exit_status init_folder(const struct command_line *line)
{
    char secret[SECRET_CHARACTERS_MAX + 2] = "";
    struct error error;
    enum code code;
    if (line->n_operands != 2)
        return print_failure(STATUS_USAGE, "DIR is missing: gradfoldctl token init DIR");
    if (command_line_on(line, "from-secret")) {
        const bool has_line = fgets(secret, sizeof secret, stdin) != NULL;
        const size_t n = has_line ? strcspn(secret, "\r\n") : 0;
        if (n < SECRET_CHARACTERS_MIN || n > SECRET_CHARACTERS_MAX)
            return print_failure(STATUS_USAGE,
                                 "cannot use the secret on standard input: it must be one line of "
                                 "%d to %d characters",
                                 SECRET_CHARACTERS_MIN, SECRET_CHARACTERS_MAX);
        secret[n] = '\0';
        if (has_blank_end(secret))
            return print_failure(STATUS_USAGE,
                                 "cannot use the secret on standard input: it begins or ends with "
                                 "a space or an invisible character, which would give a different "
                                 "identity. Remove that character");
        code = derive_secrets(line->operands[1], secret, &error);
    } else {
        code = make_random_secrets(line->operands[1], &error);
    }
    if (code != CODE_OK)
        return fail(STATUS_FILE, "make the secrets of a server", &error);
    return STATUS_DONE;
}

enum exit_status token_command(const struct command_line *line)
{
    static const struct {
        const char *name;
        enum exit_status (*run)(const struct command_line *line);
        int operands_max;
    } parts[] = {
        {"new", new_token, 1},
        {"show", show_token, 1},
        {"revoke", revoke_tokens, INT32_MAX},
        {"init", init_folder, 2},
    };
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++)
        if (strcmp(line->operands[0], parts[i].name) == 0 &&
            line->n_operands <= parts[i].operands_max)
            return parts[i].run(line);
    return print_failure(STATUS_USAGE, "expected new, show, revoke ID or init DIR");
}
