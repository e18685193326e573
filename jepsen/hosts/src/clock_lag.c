/* A preloaded library that sets the clocks of a process back by the time for which its machine was paused.
 * See clock_lag.rs. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NS_PER_S 1000000000

/* The contents of the file that CLOCK_LAG_FILE names. */
struct lags {
  int64_t monotonic_ns;
  int64_t wall_ns;
};

static const volatile struct lags *lags(void) {
  static const volatile struct lags *_Atomic mapped;
  if (mapped == NULL) {
    int file = open(getenv("CLOCK_LAG_FILE"), O_RDONLY | O_CLOEXEC);
    void *memory = mmap(NULL, sizeof(struct lags), PROT_READ, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) abort();
    close(file);
    mapped = memory;
  }
  return mapped;
}

static int64_t lag_ns(clockid_t clock) {
  switch (clock) {
    case CLOCK_MONOTONIC:
    case CLOCK_MONOTONIC_COARSE:
    case CLOCK_MONOTONIC_RAW:
    case CLOCK_BOOTTIME:
      return lags()->monotonic_ns;
    case CLOCK_REALTIME:
    case CLOCK_REALTIME_COARSE:
      return lags()->wall_ns;
    default:
      return 0;
  }
}

static struct timespec shifted(struct timespec time, int64_t by_ns) {
  int64_t ns = time.tv_nsec + by_ns;
  time.tv_sec += ns / NS_PER_S;
  time.tv_nsec = ns % NS_PER_S;
  if (time.tv_nsec < 0) {
    time.tv_sec -= 1;
    time.tv_nsec += NS_PER_S;
  }
  return time;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  static int (*_Atomic next)(clockid_t, struct timespec *);
  if (next == NULL) next = dlsym(RTLD_NEXT, "clock_gettime");

  /* A pause between the two readings would make the clock jump. */
  int64_t lag;
  do {
    lag = lag_ns(clock);
    if (next(clock, time) != 0) return -1;
  } while (lag != lag_ns(clock));
  *time = shifted(*time, -lag);
  return 0;
}

/* Rust's standard library passes absolute deadlines to the kernel, whose clock has not stopped. */
long syscall(long number, ...) {
  static long (*_Atomic next)(long, ...);
  if (next == NULL) next = dlsym(RTLD_NEXT, "syscall");

  long arguments[6];
  va_list list;
  va_start(list, number);
  for (int i = 0; i < 6; i++) arguments[i] = va_arg(list, long);
  va_end(list);

  struct timespec deadline;
  int operation = (int)arguments[1] & ~FUTEX_PRIVATE_FLAG;
  if (number == SYS_futex && operation == FUTEX_WAIT_BITSET && arguments[3] != 0) {
    deadline = shifted(*(struct timespec *)arguments[3], lag_ns(CLOCK_MONOTONIC));
    arguments[3] = (long)&deadline;
  }
  return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
