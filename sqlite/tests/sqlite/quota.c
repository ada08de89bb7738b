// A layer below SQLite and kontiki-sqlite (LD_PRELOAD) with a quota that `df` does not show. While
// a file `quota` is beside it, no file with `-wal` in its name grows beyond 1 MiB.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static bool has_quota(int fd) {
    char link[64];
    char path[PATH_MAX] = {};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - sizeof "/quota") < 0) return false;

    char *name = strrchr(path, '/');
    if (!name || !strstr(name, "-wal")) return false;
    strcpy(name, "/quota");
    return access(path, F_OK) == 0;
}

ssize_t pwrite64(int fd, const void *bytes, size_t len, off64_t at) {
    if (at + len > 1 << 20 && has_quota(fd)) {
        errno = EDQUOT;
        return -1;
    }
    return syscall(SYS_pwrite64, fd, bytes, len, at);
}

ssize_t pwrite(int fd, const void *bytes, size_t len, off_t at) {
    return pwrite64(fd, bytes, len, at);
}
