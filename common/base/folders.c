#include "base/folders.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <pwd.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <unistd.h>

bool folders_make(const char *path, bool *made)
{
    char part[PATH_MAX];
    snprintf(part, sizeof part, "%s", path);
    for (char *at = strchr(part + 1, '/'); at != NULL; at = strchr(at + 1, '/')) {
        *at = '\0';
        if (mkdir(part, 0700) != 0 && errno != EEXIST && errno != EROFS)
            return false;
        *at = '/';
    }
    *made = mkdir(path, 0700) == 0;
    return *made || errno == EEXIST;
}

/* A group does not list those whose primary group it is, so /etc/passwd is searched, too. */
static bool group_has_members(gid_t gid)
{
    const uid_t first_person = 1000; /* lower numbers are system accounts */
    char names[4096];
    struct group group;
    struct group *found = NULL;
    struct passwd user, *next;
    int failure = getgrgid_r(gid, &group, names, sizeof names, &found);
    bool has = failure == ERANGE || (found != NULL && found->gr_mem[0] != NULL);
    FILE *users = fopen("/etc/passwd", "re");
    while (!has && users != NULL && fgetpwent_r(users, &user, names, sizeof names, &next) == 0)
        has = user.pw_gid == gid && user.pw_uid >= first_person && user.pw_uid != geteuid();
    if (users != NULL)
        fclose(users);
    return has;
}

enum code folder_check_owner(int folder, struct error *error)
{
    struct stat file;
    struct statvfs system;
    if (fstat(folder, &file) != 0 || fstatvfs(folder, &system) != 0)
        return error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno));
    if (system.f_flag & ST_RDONLY)
        return CODE_OK;
    if (file.st_uid != geteuid() && file.st_uid != 0)
        return error_set(error, CODE_PERMISSION_DENIED,
                         "it belongs to user %ju, and the server runs as user %ju",
                         (uintmax_t)file.st_uid, (uintmax_t)geteuid());
    if ((file.st_mode & S_IWOTH) || ((file.st_mode & S_IWGRP) && group_has_members(file.st_gid)))
        return error_set(error, CODE_PERMISSION_DENIED,
                         "other users can write to it; use a directory with mode 700");
    return CODE_OK;
}

DIR *folder_list(int folder)
{
    const int fd = openat(folder, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    DIR *names = fd < 0 ? NULL : fdopendir(fd);
    if (names == NULL && fd >= 0)
        close(fd);
    return names;
}

bool folder_give_to_owner(const char *folder, int fd)
{
    struct stat owner;
    return geteuid() != 0 ||
           (stat(folder, &owner) == 0 && fchown(fd, owner.st_uid, owner.st_gid) == 0);
}

bool folder_write_file(const char *folder, const char *name, const char *text, bool replace)
{
    char path[PATH_MAX];
    char temporary[PATH_MAX + 8];
    const size_t n = strlen(text);
    snprintf(path, sizeof path, "%s/%s", folder, name);
    snprintf(temporary, sizeof temporary, "%s.XXXXXX", path);
    const int fd = mkostemp(temporary, O_CLOEXEC);
    if (fd < 0)
        return false;
    errno = ENOSPC; /* the reason of a short write */
    const bool written = folder_give_to_owner(folder, fd) && write(fd, text, n) == (ssize_t)n &&
                         fsync(fd) == 0 &&
                         (replace ? rename(temporary, path) : link(temporary, path)) == 0;
    const int reason = errno;
    close(fd);
    if (!written || !replace)
        unlink(temporary);
    errno = reason;
    return written;
}

bool stamp_renew(struct stamp *stamp, const char *path)
{
    struct stat file;
    struct stamp now = {0};
    if (stat(path, &file) == 0)
        now = (struct stamp){file.st_dev, file.st_ino, file.st_size, file.st_ctim};
    bool changed = memcmp(&now, stamp, sizeof now) != 0;
    *stamp = now;
    return changed;
}
