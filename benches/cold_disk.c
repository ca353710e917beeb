// A preloaded library that simulates a network volume without a page cache. See src/cold_disk.rs.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static const struct timespec SEEK_TIME = {.tv_nsec = 500000};
static const struct timespec SYNC_TIME = {.tv_nsec = 1000000};

// The only byte of the switch file. It is mapped, so that a warm disk costs no system call.
static const volatile char *is_cold = "";

__attribute__((constructor)) static void map_switch(void) {
    const char *path = getenv("COLD_DISK_SWITCH");
    int file = path ? open(path, O_RDONLY) : -1;
    is_cold = mmap(NULL, 1, PROT_READ, MAP_SHARED, file, 0);
    if (is_cold == MAP_FAILED) {
        perror("cannot map COLD_DISK_SWITCH");
        _exit(1);
    }
    close(file);
}

// The WAL is read soon after it was written, so it would be cached.
static int holds_tables(int file) {
    char name[PATH_MAX];
    char target[PATH_MAX] = {0};
    sprintf(name, "/proc/self/fd/%d", file);
    if (readlink(name, target, PATH_MAX - 1) < 0) return 0;
    return fnmatch("*.sst", target, 0) == 0 || fnmatch("*/base/[0-9]*", target, 0) == 0;
}

// A read that continues the thread's last one in that file is free, because the kernel reads ahead.
static void delay_read(int file, off_t start, ssize_t length) {
    static _Thread_local off_t ends[1024];
    off_t *end = &ends[file & 1023];
    if (*end != start && holds_tables(file)) nanosleep(&SEEK_TIME, NULL);
    *end = start + length;
}

#define FIND_ORIGINAL(name) \
    static _Thread_local __typeof__(name) *original; \
    if (!original) original = dlsym(RTLD_NEXT, #name)

#define WRAP_READ(name, Buffer, Count) \
    ssize_t name(int file, Buffer buffer, Count count, off_t start) { \
        FIND_ORIGINAL(name); \
        ssize_t length = original(file, buffer, count, start); \
        if (*is_cold && length > 0) delay_read(file, start, length); \
        return length; \
    }

#define WRAP_SYNC(name) \
    int name(int file) { \
        FIND_ORIGINAL(name); \
        if (*is_cold) nanosleep(&SYNC_TIME, NULL); \
        return original(file); \
    }

WRAP_READ(pread, void *, size_t)
WRAP_READ(pread64, void *, size_t)
WRAP_READ(preadv, const struct iovec *, int)
WRAP_READ(preadv64, const struct iovec *, int)
WRAP_SYNC(fsync)
WRAP_SYNC(fdatasync)
