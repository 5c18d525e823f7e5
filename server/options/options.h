/* The options of gradfoldd: command line first, then environment, then defaults. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>

#include "base/command_line.h"
#include "log/log.h"
#include "proto/ip_address.h"

enum {
    OPTIONS_LISTEN_MAX = 16,
    OPTIONS_PATH_MAX = 1024,     /* size of a path, with the final NUL */
    OPTIONS_UNIX_PATH_MAX = 108, /* size of sun_path in struct sockaddr_un */
};

struct server_options {
    struct ip_address listen[OPTIONS_LISTEN_MAX];
    unsigned n_listen; /* 0: workers can use only the Unix socket */
    bool serves_http;  /* the addresses for workers answer HTTP, too */
    bool has_admin;    /* there is an extra address for HTTP */
    bool is_of_member; /* see core_config */
    struct ip_address admin;
    char admin_key[64 + 1];                /* the secret start of paths on `admin`; "": none */
    char unix_path[OPTIONS_UNIX_PATH_MAX]; /* "": no Unix socket */
    bool unix_is_default;                  /* no --unix: main() makes a folder for the socket */
    unsigned unix_mode;                    /* file mode of the Unix socket */
    char port_file[OPTIONS_PATH_MAX];      /* "": no port file */
    char state_dir[OPTIONS_PATH_MAX];      /* "": the state ends with the process */
    bool state_is_default;                 /* no --state-dir: default_state_choose() chooses one */
    bool state_is_local;                   /* --state-is-local */
    bool skips_syncs;                      /* --no-sync */
    bool is_private;                       /* the server ends with its ranks: see private.h */
    bool insecure;                         /* neither TLS nor tokens */
    bool local_needs_token;                /* also on the Unix socket and on `admin` */
    bool has_strangers;              /* other users of this machine do not get in without a token */
    char identity[OPTIONS_PATH_MAX]; /* "": the default of tls/identity.h */
    char tls_cert[OPTIONS_PATH_MAX]; /* "": the certificate of the identity */
    char tls_key[OPTIONS_PATH_MAX];  /* "": in the file of tls_cert */
    char tls_client_ca[OPTIONS_PATH_MAX]; /* "": none */
    /* Parts of --memory. */
    uint64_t job_bytes;        /* memory for the reservations of all jobs */
    uint64_t shared_bytes;     /* memory for the shared buffers of all clients */
    uint64_t connection_bytes; /* memory for headers that arrive in pieces */
    /* With a limit of the address space: see process_limits.h. */
    uint64_t log_address_bytes; /* for the copies of the write-ahead log; 0: there is no limit */
    bool lacks_addresses;       /* the limit has lowered job_bytes */
    uint64_t min_rate;          /* least bytes a second of a frame; 0: no limit */
    uint64_t max_body_bytes;
    uint64_t max_connections;
    bool lacks_descriptors; /* the limit of file descriptors has lowered max_connections */
    /* Most unauthenticated clients in a TLS handshake: see net/handshake.c. */
    uint64_t answered_places;
    uint64_t idle_ms;
    uint64_t job_timeout_ms; /* time without a worker until a job gives its memory to others */
    uint64_t idle_exit_ms;   /* time without a worker until the server stops; 0: never */
    uint64_t threads;        /* threads that fold */
    uint64_t io_threads;     /* threads that serve connections */
    /* Name for fold_kernels_choose(), a static string; NULL: the best kernels. */
    const char *kernels;
    enum log_level log_level;
    enum log_format log_format;
    char *const *command; /* the arguments after --run, borrowed from argv; NULL: no --run */
};

/* The resources of the machine, from which some defaults are computed. */
struct machine {
    uint64_t memory_bytes; /* memory that the process may use, control groups included */
    unsigned cpus;         /* number of CPUs that the process may run on */
};

void machine_detect(struct machine *machine);

extern const struct command_option options_table[];

enum options_outcome {
    OPTIONS_RUN,
    OPTIONS_HELP,
    OPTIONS_VERSION,
    OPTIONS_REFUSED, /* error is one printable line without a line feed */
};

/* Returns the index of the argument after --run, or 0 if there is no --run. */
int options_find_command(int argc, char *const *argv);

/* argv[0] is the name of the program, and argv[argc] is NULL. *options is set with OPTIONS_RUN
 * only. */
enum options_outcome options_read(int argc, char *const *argv, const struct machine *machine,
                                  struct server_options *options,
                                  char error[static COMMAND_LINE_ERROR_MAX]);

/* Sets the parts of --memory. */
void options_divide_memory(struct server_options *options, uint64_t bytes);

/* Does the server listen on an address other than loopback? */
bool options_allow_other_machines(const struct server_options *options);

/* Does the server use TLS and tokens? It does if other machines can reach it, or if an option asks
 * for them. */
bool options_need_credentials(const struct server_options *options);

void options_print_help(FILE *out);
