/* The plan says which call fails, and how.
 *
 * Each thread belongs to a side: the client, the server or the test. Only calls of the client or
 * the server can fail. plan_arm() starts to count the calls of each kind and side. So "the 17th
 * allocation of the server" is the same call in every run. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

enum plan_side {
    SIDE_TEST,
    SIDE_CLIENT,
    SIDE_SERVER,
    SIDE_COUNT
};

enum plan_call {
    CALL_MEMORY, /* malloc, calloc, realloc, posix_memalign, aligned_alloc, mmap */
    CALL_RECV,   /* read, readv, recv, recvmsg on a socket */
    CALL_SEND,   /* write, writev, send, sendmsg on a socket */
    CALL_ACCEPT,
    CALL_SOCKET,
    CALL_CONNECT,
    CALL_BIND,
    CALL_LISTEN,
    CALL_SOCKOPT,  /* setsockopt, getsockopt */
    CALL_SOCKNAME, /* getsockname, getpeername */
    CALL_EPOLL_CTL,
    CALL_EPOLL_CREATE,
    CALL_EPOLL_WAIT,
    CALL_POLL,
    CALL_EVENTFD,
    CALL_GETADDRINFO,
    CALL_FILE,       /* fopen, opendir, open */
    CALL_DESCRIPTOR, /* memfd_create, fcntl(F_DUPFD_CLOEXEC) */
    CALL_THREAD,     /* pthread_create */
    CALL_WORK,       /* uv_queue_work */
    CALL_COUNT
};

/* Special faults. All other faults are values of errno or of EAI_…. */
enum {
    FAULT_NONE = 0,
    FAULT_SHORT = 10001, /* transfers one byte only */
    FAULT_EOF = 10002    /* the peer has closed the connection */
};

/* A kind of call and the way in which it fails. */
struct fault {
    const char *name; /* "recv:ECONNRESET" */
    enum plan_call call;
    int how;
    bool lasts; /* the fault can also last; EINTR, for example, cannot */
};

extern const struct fault faults[];
extern const size_t n_faults;

const char *plan_side_name(enum plan_side side);

enum plan_mode {
    MODE_ONCE,
    MODE_TWICE, /* the next call fails, too: it is often the first step of the recovery */
    MODE_FOREVER,
    MODE_COUNT
};

const char *plan_mode_name(enum plan_mode mode);

/* The n-th call fails, and later ones as `mode` says. fault NULL: no call fails, but all are
 * counted. */
void plan_arm(const struct fault *fault, enum plan_side side, unsigned n, enum plan_mode mode);
void plan_disarm(void);

/* How often the fault happened, and how many calls of a kind there were. */
unsigned plan_strikes(void);
unsigned plan_count(enum plan_call call, enum plan_side side);

/* Sets the side of this thread and of threads that it creates. Returns the previous side. */
enum plan_side plan_enter(enum plan_side side);

/* -- For the functions that replace those of libc -- */

/* Counts a call. Returns how it must fail, or FAULT_NONE. */
int plan_take(enum plan_call call);

/* Is the address in the code of libuv, or of the dynamic loader? */
bool plan_in_libuv(const void *address);
bool plan_in_loader(const void *address);

/* Is fd a stream socket, and can calls of this thread fail? A question to the kernel by netlink is
 * no stream: it cannot be reset, cut short or interrupted. */
bool plan_is_stream(int fd);
void plan_note_socket(int fd);

/* The last socket that the client made, or -1. */
int plan_client_socket(void);

/* -- Memory that is not freed -- */

void plan_allocated(const void *p, const void *caller);
void plan_freed(const void *p);
void plan_mapped(long bytes);
long plan_allocations(void);
long plan_mapped_bytes(void);

/* plan_mark() starts to count allocations. plan_outstanding() writes the callers of those that were
 * not freed as "object+0xoffset". */
void plan_mark(void);
void plan_outstanding(char *text, size_t room);
