// LD_PRELOAD shim. The process sees a wall clock that read BOOT_TIME_S when the machine started, whatever the real one
// says. `gettimeofday` is left alone, because RocksDB passes its result to the kernel as a deadline.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_REALTIME) {
        return syscall(SYS_clock_gettime, clock, time);
    }
    int result = syscall(SYS_clock_gettime, CLOCK_BOOTTIME, time);
    time->tv_sec += BOOT_TIME_S;
    return result;
}
