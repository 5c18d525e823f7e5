#include "link/proxy_login.h"

#include <pthread.h>
#include <stdio.h>
#include <sys/param.h>

#include "link/report.h"

enum {
    TURN_MS = 1000,
    REFUSAL_MS_MAX = 4000, /* an answer also seems slow if no thread has polled for it */
    PAUSES = 3
};

static const unsigned pauses_s[PAUSES] = {5, 30, 300};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct login_state {
    uint64_t login;
    bool is_accepted;
    unsigned refusals; /* since the last success. Those during a pause do not count */
    uint64_t paused_until_ms;
    uint64_t refusal_ms; /* how long the proxy took for the last refusal that counts */
    const void *attempt; /* that has the turn; NULL: none */
    uint64_t turn_ends_ms;
    char answer[320];
} state;

static void login_lock_acquire(void)
{
    pthread_mutex_lock(&lock);
}

static void login_lock_release(void)
{
    pthread_mutex_unlock(&lock);
}

/* Otherwise, a child could inherit the lock from a thread that the child lacks. */
__attribute__((constructor)) static void login_watch_forks(void)
{
    pthread_atfork(login_lock_acquire, login_lock_release, login_lock_release);
}

static enum login_turn decide_on_turn(const void *attempt, uint64_t now_ms)
{
    if (state.is_accepted)
        return LOGIN_MAY_BEGIN;
    if (now_ms < state.paused_until_ms)
        return LOGIN_IS_PAUSED;
    if (state.attempt != NULL && now_ms < state.turn_ends_ms)
        return LOGIN_MUST_WAIT;
    state.attempt = attempt;
    state.turn_ends_ms = now_ms + state.refusal_ms + TURN_MS;
    return LOGIN_MAY_BEGIN;
}

enum login_turn proxy_login_take_turn(uint64_t login, const void *attempt, uint64_t now_ms)
{
    pthread_mutex_lock(&lock);
    if (login != state.login)
        state = (struct login_state){.login = login};
    const enum login_turn turn = decide_on_turn(attempt, now_ms);
    pthread_mutex_unlock(&lock);
    return turn;
}

void proxy_login_end_turn(const void *attempt)
{
    pthread_mutex_lock(&lock);
    if (state.attempt == attempt)
        state.attempt = NULL;
    pthread_mutex_unlock(&lock);
}

void proxy_login_note_success(uint64_t login)
{
    pthread_mutex_lock(&lock);
    if (login == state.login)
        state = (struct login_state){.login = login, .is_accepted = true};
    pthread_mutex_unlock(&lock);
}

static unsigned current_pause_s(void)
{
    return pauses_s[MIN(state.refusals, PAUSES) - 1];
}

void proxy_login_note_refusal(uint64_t login, const char *answer, uint64_t begun_ms,
                              uint64_t now_ms)
{
    pthread_mutex_lock(&lock);
    if (login == state.login && now_ms >= state.paused_until_ms) {
        state.is_accepted = false;
        state.refusals++;
        state.refusal_ms = MIN(now_ms - begun_ms, REFUSAL_MS_MAX);
        state.paused_until_ms = now_ms + UINT64_C(1000) * current_pause_s();
        snprintf(state.answer, sizeof state.answer, "%s", answer);
    }
    pthread_mutex_unlock(&lock);
}

gf_code proxy_login_explain(gf_error *error)
{
    gf_code code;
    pthread_mutex_lock(&lock);
    if (state.refusals == 0)
        code = report_ok(error);
    else
        code = report(error, GF_CLIENT_UNREACHABLE,
                      "%s. " PROXY_LOGIN_ADVICE ". The next login follows after %u s", state.answer,
                      current_pause_s());
    pthread_mutex_unlock(&lock);
    return code;
}
