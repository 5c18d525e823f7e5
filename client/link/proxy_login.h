/* Limits the failed logins at an HTTP proxy, for all links of the process together. A company's
 * proxy often checks the user's main account, which a few failures lock.
 *
 *   1. Until the proxy has accepted the login, only one connection at a time tries it.
 *   2. After a refusal, none does for 5 s. Further refusals pause for 30 s, and then for 5 minutes.
 *   3. An accepted login ends the pause and the limit, so one mistaken refusal costs only 5 s.
 *
 * A proxy is silent for long if the server is lost. So an attempt keeps the other ones waiting for at
 * most a second. Some proxies delay their refusals, so the time of the last one is added to that. */
#pragma once

#include <stdint.h>

#include "gradfold/types.h"
#include "tls/advice.h"

enum login_turn {
    LOGIN_MAY_BEGIN,
    LOGIN_MUST_WAIT, /* for the answer to another attempt */
    LOGIN_IS_PAUSED  /* proxy_login_explain() says why */
};

/* login: a hash of the proxy's address, the user and the password. A different one starts anew.
 * attempt: any address that stands for the caller */
enum login_turn proxy_login_take_turn(uint64_t login, const void *attempt, uint64_t now_ms);

/* The attempt has ended, with or without an answer. */
void proxy_login_end_turn(const void *attempt);

void proxy_login_note_success(uint64_t login);

/* answer: a whole sentence without a full stop, which must not contain the password
 * begun_ms: when the attempt began */
void proxy_login_note_refusal(uint64_t login, const char *answer, uint64_t begun_ms,
                              uint64_t now_ms);

/* Returns GF_OK and an empty message unless the proxy has refused the last login. */
gf_code proxy_login_explain(gf_error *error);
