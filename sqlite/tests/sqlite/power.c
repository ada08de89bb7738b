// A layer below SQLite and kontiki-sqlite (LD_PRELOAD) that records what a power failure would
// leave. Each sync copies a file, or the names in the database's directory, to $POWER_SYNCED. The
// process is killed instead of its sync number $POWER_FAILS_AT.
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static char *path(char *buffer, const char *name, unsigned long inode) {
    snprintf(buffer, 4096, "%s/%s-%lu", getenv("POWER_SYNCED"), name, inode);
    return buffer;
}

int fsync(int fd) {
    static int count;
    char source[64], temporary[4096], target[4096], bytes[65536];
    struct stat file;
    if (++count == atoi(getenv("POWER_FAILS_AT"))) raise(SIGKILL);
    snprintf(source, sizeof source, "/proc/self/fd/%d", fd);
    FILE *to = fopen(path(temporary, "temporary", 0), "w");
    if (!to || fstat(fd, &file)) abort();
    // A link keeps the unsynced content of a deleted file, and its number from being used again.
    if (S_ISDIR(file.st_mode)) {
        DIR *directory = opendir(source);
        for (struct dirent *entry; (entry = readdir(directory));) {
            if (entry->d_name[0] == '.' || fstatat(fd, entry->d_name, &file, 0)) continue;
            (void)!linkat(fd, entry->d_name, AT_FDCWD, path(target, "written", file.st_ino), 0);
            fprintf(to, "%lu %s\n", (unsigned long)file.st_ino, entry->d_name);
        }
        closedir(directory);
        path(target, "names", 0);
    } else {
        path(target, "written", file.st_ino);
        (void)!linkat(AT_FDCWD, source, AT_FDCWD, target, AT_SYMLINK_FOLLOW);
        // Closing it would release the locks of SQLite.
        int from = open(source, O_RDONLY);
        for (ssize_t len; (len = read(from, bytes, sizeof bytes)) > 0;) fwrite(bytes, 1, len, to);
        path(target, "synced", file.st_ino);
    }
    if (fclose(to) || rename(temporary, target)) abort();
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }
