/* Folders and files of the server. */
#pragma once

#include <dirent.h>
#include <stdbool.h>
#include <sys/stat.h>

#include "base/error.h"
#include "base/must.h"

/* Makes the folder and its parents, with mode 0700, if they are missing. *made: was the folder
 * missing? Returns false and sets errno if that fails. */
MUST_USE bool folders_make(const char *path, bool *made);

/* Checks that no other user can change the folder, except root. Volumes with secrets in Kubernetes
 * belong to root and have mode 777, but they are mounted read-only. The group may write if it has
 * no members, as the groups that Kubernetes and some systems make for one user.
 * CODE_PERMISSION_DENIED: the message says who can change the folder. */
MUST_USE enum code folder_check_owner(int folder, struct error *error);

/* Opens the folder for readdir(). Returns NULL and sets errno if that fails. */
DIR *folder_list(int folder);

/* Writes a file with secrets, with mode 0600. Readers see the whole file or none. Returns false and
 * sets errno if that fails. replace: false leaves a file that exists, and fails with EEXIST. */
MUST_USE bool folder_write_file(const char *folder, const char *name, const char *text,
                                bool replace);

/* If root has made a file, the owner of its folder must still be able to read it. */
MUST_USE bool folder_give_to_owner(const char *folder, int fd);

/* Tells whether a file has changed, without reading it. All bytes 0: there is no file. */
struct stamp {
    dev_t device;
    ino_t inode;
    off_t size;
    struct timespec changed;
};

/* Takes the stamp of the file again. Returns true if the stamp has changed. */
bool stamp_renew(struct stamp *stamp, const char *path);
