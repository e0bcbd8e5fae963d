/* Injects disk faults. Each is on while its file, $SYNC_DELAY_FILE and a suffix, holds a number:

     (none)         the milliseconds of an fsync, also of an asynchronous one
     .reads         the milliseconds of a pread
     .frozen        any: a pwritev blocks
     .async         the errno with which an asynchronous fsync ends
     .fdatasync, .io_setup, .io_submit, .io_getevents    the errno with which that call fails */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/aio_abi.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static long fault(const char *suffix) {
    char path[4096];
    long value = 0;
    snprintf(path, sizeof path, "%s%s", getenv("SYNC_DELAY_FILE"), suffix);
    FILE *file = fopen(path, "re");
    if (file) {
        if (fscanf(file, "%ld", &value) != 1) value = 0;
        fclose(file);
    }
    return value;
}

static void delay_sync(void) {
    long began_ms = now_ms(), left_ms;
    while ((left_ms = began_ms + fault("") - now_ms()) > 0)
        usleep(1000 * (left_ms < 50 ? left_ms : 50));
}

int fsync(int fd) { return delay_sync(), syscall(SYS_fsync, fd); }

int fdatasync(int fd) {
    delay_sync();
    return (errno = fault(".fdatasync")) ? -1 : syscall(SYS_fdatasync, fd);
}

ssize_t pread64(int fd, void *to, size_t count, off_t at) {
    long ms = fault(".reads");
    if (ms) usleep(1000 * ms);
    return syscall(SYS_pread64, fd, to, count, at);
}

ssize_t pwritev64v2(int fd, const struct iovec *from, int count, off_t at, int flags) {
    while (fault(".frozen")) usleep(10000);
    return syscall(SYS_pwritev2, fd, from, count, at, 0, flags);
}

/* A Python that was built for an older C library, such as conda's, calls this instead. */
ssize_t pwritev64(int fd, const struct iovec *from, int count, off_t at) {
    return pwritev64v2(fd, from, count, at, 0);
}

static long (*real_syscall)(long, ...);
/* A node has one asynchronous fsync at a time. */
static long context;
static struct iocb request;

static void *submit_late(void *unused) {
    struct iocb *requests = &request;
    delay_sync();
    real_syscall(SYS_io_submit, context, 1L, &requests);
    return unused;
}

long syscall(long call, ...) {
    long a[6], code;
    va_list arguments;
    va_start(arguments, call);
    for (int i = 0; i < 6; i++) a[i] = va_arg(arguments, long);
    va_end(arguments);
    if (!real_syscall) real_syscall = dlsym(RTLD_NEXT, "syscall");

    const char *refusal = call == SYS_io_setup       ? ".io_setup"
                          : call == SYS_io_submit    ? ".io_submit"
                          : call == SYS_io_getevents ? ".io_getevents"
                                                     : NULL;
    if (refusal && (code = fault(refusal))) return errno = code, -1;
    if (call == SYS_io_submit && fault("")) {
        pthread_t thread;
        context = a[0];
        request = **(struct iocb **)a[2];
        if (pthread_create(&thread, NULL, submit_late, NULL)) abort();
        pthread_detach(thread);
        return 1;
    }
    long result = real_syscall(call, a[0], a[1], a[2], a[3], a[4], a[5]);
    if (call == SYS_io_getevents && result == 1 && (code = fault(".async")))
        ((struct io_event *)a[3])->res = -code;
    return result;
}
