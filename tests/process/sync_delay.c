/* Delays fsync and fdatasync by the milliseconds in the file $SYNC_DELAY_FILE, and pread by those in
   $READ_DELAY_FILE. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static long delay_ms(const char *variable) {
    long ms = 0;
    FILE *file = fopen(getenv(variable), "re");
    if (file) {
        if (fscanf(file, "%ld", &ms) != 1) ms = 0;
        fclose(file);
    }
    return ms;
}

static int delayed(long call, int fd) {
    long began_ms = now_ms(), left_ms;
    while ((left_ms = began_ms + delay_ms("SYNC_DELAY_FILE") - now_ms()) > 0)
        usleep(1000 * (left_ms < 50 ? left_ms : 50));
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }

ssize_t pread64(int fd, void *to, size_t count, off_t at) {
    long ms = delay_ms("READ_DELAY_FILE");
    if (ms) usleep(1000 * ms);
    return syscall(SYS_pread64, fd, to, count, at);
}
