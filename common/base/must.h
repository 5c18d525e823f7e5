/* Checks for bugs in the program. Mistakes of clients get an error reply instead.
 *
 *   must(x)        stops the process when x is false, in all builds
 *   must_debug(x)  the same, but only in debug and sanitizer builds
 *   MUST_USE       makes the compiler warn when a result is ignored */
#pragma once

#define MUST_USE __attribute__((warn_unused_result))

#define must(x) ((x) ? (void)0 : must_fail(#x, __FILE__, __LINE__))

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__) || !defined(__OPTIMIZE__)
#define must_debug(x) must(x)
#else
#define must_debug(x) ((void)sizeof(x))
#endif

_Noreturn void must_fail(const char *what, const char *file, int line);
