/* What all parts of an elastic loop share: the job, the first error, and waits without a limit.
 *
 * A function of this folder that returns false has set `failure`, unless it says otherwise. */
#pragma once

#include "gradfold/elastic.h"

/* Ends an error that a corrected program would get again, because the job keeps the old state. */
#define LOOP_RESTART_ADVICE "To start over, use a new job name"

/* Lines that a loop says only once. */
enum remark {
    REMARK_NO_SERVER = 1, /* once for each outage */
    REMARK_LONG_STEP = 2,
    REMARK_OTHER_GRADIENT = 4,
    REMARK_OTHER_STATE = 8,
};

struct loop_job {
    gf_client *client;
    char *name;
    uint64_t id;     /* of the main part; all requests carry it */
    bool is_patient; /* false: calls have the timeout of the client */
    gf_error failure;
    void (*log)(void *context, bool is_warning, const char *line);
    void *context;
    unsigned said; /* enum remark */
};

/* Keeps the first error. Returns false. */
bool loop_fail(struct loop_job *job, gf_code code, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Like loop_fail(), with the error of a call. */
bool loop_fail_with(struct loop_job *job, const gf_error *error);

bool loop_fail_for_memory(struct loop_job *job);

/* The job on the server is not the one that this loop has joined, or there is none. */
bool loop_fail_as_vanished(struct loop_job *job);

void loop_say(struct loop_job *job, bool is_warning, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* True the first time for each remark. */
bool loop_may_say(struct loop_job *job, enum remark remark);

/* A blocking call that says so if the server is away, and then waits on:
 *
 *     struct attempt attempt = {0};
 *     while (attempt_next(job, &attempt))
 *         gf_call(job->client, attempt.timeout_ms, &attempt.error); */
struct attempt {
    uint32_t timeout_ms;
    gf_error error;
    unsigned count;
};

bool attempt_next(struct loop_job *job, struct attempt *attempt);

/* The timeout of operations for loop_wait(). */
uint32_t loop_timeout_ms(const struct loop_job *job);

/* Waits until one of the operations is complete, or until until_ms. NULLs are skipped. */
void loop_wait_any(struct loop_job *job, gf_op *const *ops, size_t n, uint64_t until_ms);

/* Waits for an operation whose submission has returned `submitted`, and returns its code. */
gf_code loop_wait(struct loop_job *job, gf_code submitted, gf_op *op, gf_error *error);

/* Describes the main part, and checks that it is still the same. *main: the caller's. */
bool loop_describe(struct loop_job *job, gf_job **main);

/* Creates a part of an elastic job, and frees the spec, which may be NULL. part_name: NULL for the
 * main part. Returns the code, and sets no `failure`. */
gf_code loop_create_part(struct loop_job *job, gf_spec *spec, const char *part_name, bool *created,
                         gf_job **part, gf_error *error);
