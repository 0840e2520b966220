/* Slows the clocks of a process, through LD_PRELOAD.
 *
 * The file SLOW_CLOCK_FILE holds a moment on the monotonic clock, as 64 bits of nanoseconds. From then on, the clocks run a hundred
 * times more slowly. 0 is never. All processes map the file, so their clocks agree. libfaketime cannot change its speed without a jump.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { FACTOR = 100 };
static const int64_t SECOND = 1000000000;
static const int64_t NEVER = 0;
static const volatile int64_t *slow_from = &NEVER;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("SLOW_CLOCK_FILE"), O_RDONLY | O_CLOEXEC);
    slow_from = mmap(NULL, sizeof *slow_from, PROT_READ, MAP_SHARED, file, 0);
    if (slow_from == MAP_FAILED) abort();
    close(file);
}

static int64_t real_ns(clockid_t clock) {
    struct timespec time = {0};
    syscall(SYS_clock_gettime, clock, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_REALTIME) return syscall(SYS_clock_gettime, clock, time);
    int64_t from = *slow_from, now = real_ns(CLOCK_MONOTONIC);
    int64_t lag = from == NEVER || now < from ? 0 : now - from - (now - from) / FACTOR;
    int64_t slow = (clock == CLOCK_MONOTONIC ? now : real_ns(clock)) - lag;
    *time = (struct timespec){.tv_sec = slow / SECOND, .tv_nsec = slow % SECOND};
    return 0;
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    if (*slow_from != NEVER && timeout_ms > 0) timeout_ms = timeout_ms < INT_MAX / FACTOR ? timeout_ms * FACTOR : INT_MAX;
    return epoll_pwait(epoll, events, events_max, timeout_ms, NULL);
}
