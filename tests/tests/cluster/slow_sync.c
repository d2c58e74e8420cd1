// LD_PRELOAD shim. If the file $SLOW_SYNC exists, the next sync of the Raft log stalls and then deletes the file.
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    const char *trigger = getenv("SLOW_SYNC");
    if (strcmp(thread, "control-disk") == 0 && access(trigger, F_OK) == 0) {
        sleep(4);
        unlink(trigger);
    }
    return syscall(SYS_fdatasync, fd);
}
