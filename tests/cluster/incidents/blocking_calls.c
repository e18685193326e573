// Delays one kind of system call on one kind of descriptor. A node preloads this library, and the test controls it
// through the shared file BLOCKING_CALLS_FILE. blocking_calls.rs has the same enumerations and the same layout.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum call { READ, WRITE, SYNC, OPEN, RESIZE, RENAME, UNLINK, CALLS };
enum descriptor { LOG, STORE, OTHER_DATA, OUTPUT, SOCKET, DESCRIPTORS, UNKNOWN };

struct control {
    // The delay of each kind of call. Setting it to 0 also ends the delays that have begun.
    atomic_uint delay_ms[CALLS][DESCRIPTORS];
    atomic_uint count[CALLS][DESCRIPTORS];
};

static const unsigned STEP_MS = 20;
static struct control *control;

__attribute__((constructor)) static void map_control(void) {
    int file = syscall(SYS_openat, AT_FDCWD, getenv("BLOCKING_CALLS_FILE"), O_RDWR | O_CLOEXEC);
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    control = mapped;
}

static enum descriptor of_path(const char *path) {
    if (strncmp(path, "socket:", 7) == 0) return SOCKET;
    const char *data = getenv("BLOCKING_CALLS_DATA");
    if (data == NULL || strncmp(path, data, strlen(data)) != 0) return UNKNOWN;
    path += strlen(data);
    if (strncmp(path, "/log", 4) == 0) return LOG;
    return strncmp(path, "/store", 6) == 0 ? STORE : OTHER_DATA;
}

static enum descriptor of_file(int file) {
    if (file == STDOUT_FILENO || file == STDERR_FILENO) return OUTPUT;
    char link[40];
    char path[512] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) < 0 ? UNKNOWN : of_path(path);
}

static void delay(enum call call, enum descriptor descriptor) {
    if (control == NULL || descriptor == UNKNOWN) return;
    control->count[call][descriptor] += 1;
    for (unsigned waited_ms = 0; waited_ms < control->delay_ms[call][descriptor]; waited_ms += STEP_MS) {
        usleep(STEP_MS * 1000);
    }
}

#define REAL(name) \
    static typeof(name) *_Atomic real; \
    if (real == NULL) real = dlsym(RTLD_NEXT, #name)

#define WRAP(type, name, call, descriptor, parameters, arguments) \
    type name parameters { \
        REAL(name); \
        delay(call, descriptor); \
        return real arguments; \
    }

#define WRAP_OPEN(name) \
    int name(const char *path, int flags, ...) { \
        REAL(name); \
        va_list rest; \
        va_start(rest, flags); \
        int has_mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE; \
        int mode = has_mode ? va_arg(rest, int) : 0; \
        va_end(rest); \
        delay(OPEN, of_path(path)); \
        return real(path, flags, mode); \
    }

WRAP_OPEN(open)
WRAP_OPEN(open64)
WRAP(ssize_t, read, READ, of_file(f), (int f, void *b, size_t n), (f, b, n))
WRAP(ssize_t, pread, READ, of_file(f), (int f, void *b, size_t n, off_t at), (f, b, n, at))
WRAP(ssize_t, pread64, READ, of_file(f), (int f, void *b, size_t n, off64_t at), (f, b, n, at))
WRAP(ssize_t, recv, READ, SOCKET, (int f, void *b, size_t n, int flags), (f, b, n, flags))
WRAP(ssize_t, write, WRITE, of_file(f), (int f, const void *b, size_t n), (f, b, n))
WRAP(ssize_t, writev, WRITE, of_file(f), (int f, const struct iovec *v, int n), (f, v, n))
WRAP(ssize_t, pwrite, WRITE, of_file(f), (int f, const void *b, size_t n, off_t at), (f, b, n, at))
WRAP(ssize_t, pwrite64, WRITE, of_file(f), (int f, const void *b, size_t n, off64_t at), (f, b, n, at))
WRAP(ssize_t, send, WRITE, SOCKET, (int f, const void *b, size_t n, int flags), (f, b, n, flags))
WRAP(int, fsync, SYNC, of_file(f), (int f), (f))
WRAP(int, fdatasync, SYNC, of_file(f), (int f), (f))
WRAP(int, sync_file_range, SYNC, of_file(f), (int f, off64_t at, off64_t n, unsigned flags), (f, at, n, flags))
WRAP(int, fallocate, RESIZE, of_file(f), (int f, int mode, off_t at, off_t n), (f, mode, at, n))
WRAP(int, ftruncate, RESIZE, of_file(f), (int f, off_t n), (f, n))
WRAP(int, ftruncate64, RESIZE, of_file(f), (int f, off64_t n), (f, n))
WRAP(int, rename, RENAME, of_path(from), (const char *from, const char *to), (from, to))
WRAP(int, unlink, UNLINK, of_path(path), (const char *path), (path))
