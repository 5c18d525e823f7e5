/* An error for a user: a code and a message, without allocation.
 *
 * The function that finds the error sets it. Its callers can put a prefix in front of the message,
 * as in "push from worker 3: node 17: shape [3,4], expected [4,3]". */
#pragma once

#include "base/code.h"

enum {
    ERROR_MESSAGE_MAX = 384
};

#define TOKEN_KEY_MARK ",key=" /* precedes the secret part of a token (access/token.h) */

struct error {
    enum code code; /* CODE_OK: there is no error, and the message is empty */
    char message[ERROR_MESSAGE_MAX];
};

/* Sets e, which may be NULL, and returns the code. The message becomes one line of valid UTF-8:
 * other bytes become '?'. `cold` makes the compiler optimize callers for the case without
 * error. */
enum code error_set(struct error *e, enum code code, const char *format, ...)
    __attribute__((cold, format(printf, 3, 4)));

/* Sets CODE_UNAVAILABLE and "cannot WHAT: REASON" after a system call has failed. The format gives
 * WHAT, and errno the REASON. Returns the code. */
enum code error_system(struct error *e, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Puts text in front of the message. The end of a message that is too long is cut off. */
void error_prefix(struct error *e, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Replaces the key of each token in the message with dots. A message may quote a path or a name, and
 * a user may have put a token there by mistake. error_set() and error_prefix() call this. */
void error_hide_tokens(char *message);

/* Sets CODE_OK and an empty message. */
void error_clear(struct error *e);
