/* gradfold: the library's parser of GRADFOLD_ variables, so that the Python package follows the same
 * rules. A training program does not need it. */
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

#ifdef __cplusplus
}
#endif

#endif
