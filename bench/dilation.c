/* Slow down the clocks and the timeouts of a process; see dilation.py.
 *
 * Load this with LD_PRELOAD. $DILATION_FILE names the file that `DilatedClock` writes.
 *
 * This covers the calls that CPython, Trio and libtorrent wait in. A wait that has begun keeps its
 * length when the factor changes. Timers inside the kernel, such as TCP's, are out of reach.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#define NS_PER_S 1000000000
#define NS_PER_US 1000

/* Declare `next` as the function that `name` overrides. */
#define DECLARE_NEXT(name)         \
    static __typeof__(name) *next; \
    if (next == NULL) next = dlsym(RTLD_NEXT, #name)

/* A span of time with one factor, and the two monotonic times at which it began. */
struct period {
    int64_t real_start_ns;
    int64_t dilated_start_ns;
    int64_t factor;
};

/* The writer fills the unused period and then switches to it, so readers need no lock. */
struct shared_clock {
    int64_t current;
    struct period periods[2];
};

static const struct shared_clock *shared_clock;

__attribute__((constructor)) static void map_clock(void) {
    const char *path = getenv("DILATION_FILE");
    int fd = path == NULL ? -1 : open(path, O_RDONLY);
    if (fd < 0) abort();
    shared_clock = mmap(NULL, sizeof(*shared_clock), PROT_READ, MAP_SHARED, fd, 0);
    if (shared_clock == MAP_FAILED) abort();
    close(fd);
}

static struct period get_period(void) {
    /* The constructor of another library may run before ours. */
    if (shared_clock == NULL) return (struct period){.factor = 1};
    return shared_clock->periods[__atomic_load_n(&shared_clock->current, __ATOMIC_ACQUIRE)];
}

static int64_t to_ns(const struct timespec *time) {
    return (int64_t)time->tv_sec * NS_PER_S + time->tv_nsec;
}

static struct timespec to_timespec(int64_t time_ns) {
    return (struct timespec){.tv_sec = time_ns / NS_PER_S, .tv_nsec = time_ns % NS_PER_S};
}

static int64_t read_real_ns(clockid_t clock) {
    DECLARE_NEXT(clock_gettime);
    struct timespec now;
    next(clock, &now);
    return to_ns(&now);
}

/* The wall clock lags by as much as the monotonic one, or a node would see it jump. */
static int64_t read_dilated_ns(clockid_t clock) {
    struct period period = get_period();
    int64_t real_ns = read_real_ns(CLOCK_MONOTONIC);
    int64_t dilated_ns = period.dilated_start_ns + (real_ns - period.real_start_ns) / period.factor;
    if (clock == CLOCK_MONOTONIC) return dilated_ns;
    return read_real_ns(clock) - (real_ns - dilated_ns);
}

static struct timespec stretch_duration(const struct timespec *duration) {
    return to_timespec(to_ns(duration) * get_period().factor);
}

static int stretch_timeout_ms(int timeout_ms) {
    if (timeout_ms < 0) return timeout_ms; /* There is no timeout. */
    int64_t stretched_ms = timeout_ms * get_period().factor;
    return stretched_ms > INT_MAX ? INT_MAX : stretched_ms;
}

static struct timespec to_real_deadline(clockid_t clock, const struct timespec *deadline) {
    int64_t left_ns = to_ns(deadline) - read_dilated_ns(clock);
    if (left_ns < 0) left_ns = 0;
    return to_timespec(read_real_ns(clock) + left_ns * get_period().factor);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    DECLARE_NEXT(clock_gettime);
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_REALTIME && clock != CLOCK_BOOTTIME) {
        return next(clock, now);
    }
    *now = to_timespec(read_dilated_ns(clock));
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                    struct timespec *left) {
    DECLARE_NEXT(clock_nanosleep);
    struct timespec real =
        flags & TIMER_ABSTIME ? to_real_deadline(clock, time) : stretch_duration(time);
    return next(clock, flags, &real, left);
}

int epoll_wait(int fd, struct epoll_event *events, int count, int timeout_ms) {
    DECLARE_NEXT(epoll_wait);
    return next(fd, events, count, stretch_timeout_ms(timeout_ms));
}

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    DECLARE_NEXT(poll);
    return next(fds, count, stretch_timeout_ms(timeout_ms));
}

int ppoll(struct pollfd *fds, nfds_t count, const struct timespec *timeout, const sigset_t *mask) {
    DECLARE_NEXT(ppoll);
    if (timeout == NULL) return next(fds, count, NULL, mask);
    struct timespec real = stretch_duration(timeout);
    return next(fds, count, &real, mask);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    DECLARE_NEXT(sem_clockwait);
    struct timespec real = to_real_deadline(clock, deadline);
    return next(semaphore, clock, &real);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    DECLARE_NEXT(sem_timedwait);
    struct timespec real = to_real_deadline(CLOCK_REALTIME, deadline);
    return next(semaphore, &real);
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline) {
    DECLARE_NEXT(pthread_cond_clockwait);
    struct timespec real = to_real_deadline(clock, deadline);
    return next(condition, mutex, clock, &real);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           const struct timespec *deadline) {
    DECLARE_NEXT(pthread_cond_timedwait);
    /* A condition does not reveal its clock, but the two candidates are decades apart. */
    int is_wall_time = to_ns(deadline) > read_real_ns(CLOCK_REALTIME) / 2;
    clockid_t clock = is_wall_time ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    struct timespec real = to_real_deadline(clock, deadline);
    return next(condition, mutex, &real);
}

int timerfd_settime(int fd, int flags, const struct itimerspec *timer, struct itimerspec *old) {
    DECLARE_NEXT(timerfd_settime);
    struct itimerspec real = *timer;
    real.it_interval = stretch_duration(&timer->it_interval);
    /* Boost.Asio passes an absolute time only to make the timer expire at once. */
    if (!(flags & TFD_TIMER_ABSTIME)) real.it_value = stretch_duration(&timer->it_value);
    return next(fd, flags, &real, old);
}

int setsockopt(int fd, int level, int option, const void *value, socklen_t size) {
    DECLARE_NEXT(setsockopt);
    int is_timeout = level == SOL_SOCKET && (option == SO_RCVTIMEO || option == SO_SNDTIMEO);
    if (!is_timeout) return next(fd, level, option, value, size);
    const struct timeval *timeout = value;
    struct timespec duration = {timeout->tv_sec, timeout->tv_usec * NS_PER_US};
    struct timespec stretched = stretch_duration(&duration);
    struct timeval real = {stretched.tv_sec, stretched.tv_nsec / NS_PER_US};
    return next(fd, level, option, &real, sizeof(real));
}

/* A node asks the kernel whether a link is slow or long, so the answer must be in dilated time. */
int getsockopt(int fd, int level, int option, void *value, socklen_t *size) {
    DECLARE_NEXT(getsockopt);
    int result = next(fd, level, option, value, size);
    if (result < 0 || level != IPPROTO_TCP || option != TCP_INFO) return result;
    /* The caller's structure may be shorter or longer than ours. */
    struct tcp_info info = {0};
    size_t common_size = *size < sizeof(info) ? *size : sizeof(info);
    memcpy(&info, value, common_size);
    int64_t factor = get_period().factor;
    info.tcpi_rtt /= factor;
    info.tcpi_rcv_rtt /= factor;
    info.tcpi_min_rtt /= factor;
    info.tcpi_delivery_rate *= factor;
    memcpy(value, &info, common_size);
    return result;
}
