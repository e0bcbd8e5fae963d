/* Preloaded into a server, this makes each of its fsyncs last at least SYNC_NS nanoseconds. */
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int sync_and_wait(long call, int fd) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long long ns = now.tv_nsec + (long long)SYNC_NS;
    struct timespec until = {now.tv_sec + ns / 1000000000, ns % 1000000000};
    if (syscall(call, fd) != 0)
        return -1;
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR)
        continue;
    return 0;
}

int fsync(int fd) { return sync_and_wait(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_and_wait(SYS_fdatasync, fd); }
