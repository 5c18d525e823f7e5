/* gradfold: what the library knows of the environment's variables, so that the Python package and
 * gradfoldctl follow the same rules. A training program does not need it. */
#ifndef GRADFOLD_SETTING_H
#define GRADFOLD_SETTING_H

#include "gradfold/types.h"

#ifdef __cplusplus
extern "C" {
#endif

/* Reads `text` as a value of `variable`, such as "GRADFOLD_ROUNDING". An error names `source` as the
 * origin of the text. All three are borrowed during the call.
 *
 * *spelling: a word in its usual spelling, in static storage, or else `text` itself.
 * *number: the count or the bytes, or 1 for a switch that is on. */
GF_API gf_code gf_setting_parse(const char *variable, const char *source, const char *text,
                                const char **spelling, uint64_t *number, gf_error *error);

/* The proxy of https_proxy has refused this process's last login. An unreachable server is then no
 * sign that it is down. */
GF_API bool gf_setting_proxy_is_refused(void);

#ifdef __cplusplus
}
#endif

#endif
