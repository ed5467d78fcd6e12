// A preloaded library that steps a process's wall clock, and holds up chosen reads and writes of files.
//
// $OUTAGE_SHIM is a folder with:
//   clock          a symbolic link whose target is the clock's offset in seconds
//   read/MARKER    while this file exists, a read whose data contains MARKER does not return
//   write/MARKER   the same for a write
// A thread that is held up says so by making the file non-empty.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { POLL_US = 50000 };

static const char *folder(void) {
    const char *path = getenv("OUTAGE_SHIM");
    return path ? path : "/nonexistent";
}

static void hold(const char *operation, int file, const void *data, ssize_t size) {
    struct stat status;
    if (size <= 0 || fstat(file, &status) != 0 || !S_ISREG(status.st_mode)) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", folder(), operation);
    DIR *markers = opendir(path);
    if (!markers) return;
    for (struct dirent *entry; (entry = readdir(markers));) {
        const char *marker = entry->d_name;
        if (marker[0] == '.' || !memmem(data, size, marker, strlen(marker))) continue;
        snprintf(path, sizeof path, "%s/%s/%s", folder(), operation, marker);
        while (truncate(path, 1) == 0) usleep(POLL_US);
    }
    closedir(markers);
}

ssize_t read(int file, void *data, size_t size) {
    ssize_t count = syscall(SYS_read, file, data, size);
    hold("read", file, data, count);
    return count;
}

ssize_t pread64(int file, void *data, size_t size, off64_t offset) {
    ssize_t count = syscall(SYS_pread64, file, data, size, offset);
    hold("read", file, data, count);
    return count;
}

ssize_t write(int file, const void *data, size_t size) {
    hold("write", file, data, size);
    return syscall(SYS_write, file, data, size);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    hold("write", file, data, size);
    return syscall(SYS_pwrite64, file, data, size, offset);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int code = syscall(SYS_clock_gettime, clock, time);
    if (code != 0 || clock != CLOCK_REALTIME) return code;
    int saved_errno = errno;
    char path[PATH_MAX];
    char offset[32] = {0};
    snprintf(path, sizeof path, "%s/clock", folder());
    if (readlink(path, offset, sizeof offset - 1) > 0) time->tv_sec += atol(offset);
    errno = saved_errno;
    return 0;
}
