/* Measure the CPU time that a CPython process spends holding the GIL.
 *
 * Load this with LD_PRELOAD. The running total, in nanoseconds, is kept as a native uint64_t in the
 * file $GIL_METER_DIR/PID.
 *
 * CPython has no hook for this, but Python/ceval_gil.c signals `switch_cond` after each acquisition
 * and `cond` at each release. In `struct _gil_runtime_state`, `cond` and one mutex directly precede
 * `switch_cond`, which is the first condition that a process signals.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

struct gil {
    pthread_cond_t released;
    pthread_mutex_t mutex;
    pthread_cond_t acquired;
};

static struct gil *gil;
static uint64_t *total_ns;
static int (*next_signal)(pthread_cond_t *);
static __thread uint64_t acquired_at_ns;

static uint64_t read_thread_clock_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return (uint64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

static uint64_t *map_counter(void) {
    char *path;
    if (asprintf(&path, "%s/%d", getenv("GIL_METER_DIR"), getpid()) < 0) abort();
    int fd = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
    if (fd < 0 || ftruncate(fd, sizeof(uint64_t)) < 0) abort();
    uint64_t *counter = mmap(NULL, sizeof(uint64_t), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    free(path);
    return counter;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    if (gil == NULL) {
        next_signal = dlsym(RTLD_NEXT, "pthread_cond_signal");
        total_ns = map_counter();
        gil = (struct gil *)((char *)(condition + 1) - sizeof(struct gil));
    }
    /* Both calls are made under the GIL's mutex, so the counter needs no lock of its own. */
    if (condition == &gil->acquired) {
        acquired_at_ns = read_thread_clock_ns();
    } else if (condition == &gil->released && acquired_at_ns) {
        *total_ns += read_thread_clock_ns() - acquired_at_ns;
    }
    return next_signal(condition);
}
