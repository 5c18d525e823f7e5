/* The folder with the secrets of a server (gradfoldd --identity). Only its owner can read it.
 *
 *   identity.pem   private key and self-signed certificate, made at the first start
 *
 * common/access keeps its files in the same folder. */
#pragma once

#include "base/error.h"
#include "base/must.h"

#define IDENTITY_FILE "identity.pem"
#define IDENTITY_NAME "gradfoldd" /* the subject of the certificate */

enum {
    IDENTITY_PATH_MAX = 1024, /* size of the folder's path, with the final NUL */
    IDENTITY_SEED_BYTES = 32
};

/* Writes the default folder into `path`: $STATE_DIRECTORY, which systemd sets, else
 * $XDG_STATE_HOME/gradfold, else ~/.local/state/gradfold. Returns false if there is none. */
MUST_USE bool identity_default(char path[static IDENTITY_PATH_MAX]);

/* Makes the folder and identity.pem, if they are missing. *made: was identity.pem missing? Two
 * servers can do this at the same time: one of them makes the file. */
MUST_USE enum code identity_open(const char *folder, bool *made, struct error *error);

/* Makes the folder and an identity.pem whose key follows from `seed` alone. A file with a different
 * key is replaced. *made: was identity.pem written? */
MUST_USE enum code identity_from_seed(const char *folder,
                                      const unsigned char seed[static IDENTITY_SEED_BYTES],
                                      bool *made, struct error *error);
