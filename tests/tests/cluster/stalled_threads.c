// LD_PRELOAD shim. While the file $STALLS/NAME exists, the calls below that have this name do not return. The first one
// creates $STALLS/NAME.stalled. Threads stop only where they wait for work, so that they hold no lock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_thread(const char *name) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    return strcmp(thread, name) == 0;
}

static void stall(const char *name) {
    int error = errno;
    char trigger[4096];
    snprintf(trigger, sizeof trigger, "%s/%s", getenv("STALLS"), name);
    if (access(trigger, F_OK) == 0) {
        char marker[4096 + 16];
        snprintf(marker, sizeof marker, "%s.stalled", trigger);
        close(creat(marker, 0600));
        while (access(trigger, F_OK) == 0) {
            usleep(50000);
        }
    }
    errno = error;
}

long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (next == NULL) {
        next = dlsym(RTLD_NEXT, "syscall");
    }
    long args[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) {
        args[index] = va_arg(list, long);
    }
    va_end(list);
    long result = next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
    int operation = args[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET)) {
        if (is_thread("control")) {
            stall("raft");
        } else if (gettid() == getpid()) {
            stall("agent");
        }
    }
    return result;
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout_ms) {
    int result = epoll_pwait(epoll, events, count, timeout_ms, NULL);
    if (is_thread("management")) {
        stall("management");
    }
    return result;
}

int fdatasync(int fd) {
    stall(is_thread("control-disk") ? "raft-sync" : "agent-sync");
    return syscall(SYS_fdatasync, fd);
}
