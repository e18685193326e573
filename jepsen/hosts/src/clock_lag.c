/* A preloaded library that changes the speed of all clocks of a process. See clock_lag.rs. */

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
#define MAX_PERIODS 65536

/* From the true monotonic time `begin_ns` on, the clocks run at this speed. */
struct period {
  int64_t begin_ns;
  int64_t first_lag_ns;
  int64_t speed_percent;
};

/* The contents of the file that CLOCK_LAG_FILE names. */
struct lags {
  int64_t wall_correction_ns;
  int64_t count;
  struct period periods[MAX_PERIODS];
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

static int true_time(clockid_t clock, struct timespec *time) {
  static int (*_Atomic next)(clockid_t, struct timespec *);
  if (next == NULL) next = dlsym(RTLD_NEXT, "clock_gettime");
  return next(clock, time);
}

static int64_t lag_ns_at(struct timespec monotonic) {
  int64_t now_ns = (int64_t)monotonic.tv_sec * NS_PER_S + monotonic.tv_nsec;
  for (int64_t i = lags()->count - 1; i >= 0; i--) {
    struct period period = lags()->periods[i];
    if (period.begin_ns <= now_ns) {
      return period.first_lag_ns + (now_ns - period.begin_ns) * (100 - period.speed_percent) / 100;
    }
  }
  return 0;
}

static int64_t lag_ns(void) {
  struct timespec now;
  if (true_time(CLOCK_MONOTONIC, &now) != 0) abort();
  return lag_ns_at(now);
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
  if (true_time(clock, time) != 0) return -1;
  switch (clock) {
    case CLOCK_MONOTONIC:
    case CLOCK_MONOTONIC_COARSE:
      *time = shifted(*time, -lag_ns_at(*time));
      break;
    case CLOCK_MONOTONIC_RAW:
    case CLOCK_BOOTTIME:
      *time = shifted(*time, -lag_ns());
      break;
    case CLOCK_REALTIME:
    case CLOCK_REALTIME_COARSE:
      *time = shifted(*time, lags()->wall_correction_ns - lag_ns());
      break;
  }
  return 0;
}

/* Rust's standard library passes absolute deadlines to the kernel, whose clock has the true time. */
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
    deadline = shifted(*(struct timespec *)arguments[3], lag_ns());
    arguments[3] = (long)&deadline;
  }
  return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
