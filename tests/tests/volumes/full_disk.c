// LD_PRELOAD library: while the file $FULL_DIRECTORY.full exists, writes to files under $FULL_DIRECTORY fail with
// ENOSPC. Filling a real file system would need root, and would not affect RocksDB's preallocated log.
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t write(int fd, const void *buffer, size_t count) {
    const char *directory = getenv("FULL_DIRECTORY");
    char marker[PATH_MAX], link[32], path[PATH_MAX] = {0};
    snprintf(marker, sizeof marker, "%s.full", directory);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (access(marker, F_OK) == 0 && readlink(link, path, sizeof path - 1) > 0 &&
        strncmp(path, directory, strlen(directory)) == 0) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_write, fd, buffer, count);
}
