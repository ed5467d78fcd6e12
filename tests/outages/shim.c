// A preloaded library that steps a process's wall clock, and holds up chosen reads, writes and syncs of files.
//
// $OUTAGE_SHIM is a folder with:
//   clock          a symbolic link whose target is the clock's offset in seconds
//   read/MARKER    while this file exists, opening a file whose first page contains MARKER does not return
//   write/MARKER   the same for a write whose data contains MARKER
//   NAME/MARKER    like write/MARKER, but only in the process whose $OUTAGE_NAME is NAME
//   sync           a symbolic link whose target is the number of seconds that every sync takes
//   NAME.hang      while this file exists, no write to a file and no sync returns in the process with that name
// A thread that is held up says so by making the file non-empty.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { POLL_US = 50000, PAGE_BYTES = 4096 };

static const char *folder(void) {
    const char *path = getenv("OUTAGE_SHIM");
    return path ? path : "/nonexistent";
}

static void hold(const char *subfolder, int file, const void *data, ssize_t size) {
    struct stat status;
    if (size <= 0 || fstat(file, &status) != 0 || !S_ISREG(status.st_mode)) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", folder(), subfolder);
    DIR *markers = opendir(path);
    if (!markers) return;
    for (struct dirent *entry; (entry = readdir(markers));) {
        const char *marker = entry->d_name;
        if (marker[0] == '.' || !memmem(data, size, marker, strlen(marker))) continue;
        snprintf(path, sizeof path, "%s/%s/%s", folder(), subfolder, marker);
        while (truncate(path, 1) == 0) usleep(POLL_US);
    }
    closedir(markers);
}

// The hub reads blobs with raw system calls, which a preloaded library cannot intercept.
int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    int file = syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    struct stat status;
    if (file >= 0 && fstat(file, &status) == 0 && S_ISREG(status.st_mode) && status.st_size > 0) {
        char page[PAGE_BYTES];
        hold("read", file, page, pread(file, page, sizeof page, 0));
    }
    return file;
}

// The standard streams are exempt, because they go to the test's own disk.
static void hold_while_hanging(int file) {
    struct stat status;
    const char *name = getenv("OUTAGE_NAME");
    if (!name || file <= STDERR_FILENO || fstat(file, &status) != 0) return;
    if (!S_ISREG(status.st_mode) && !S_ISDIR(status.st_mode)) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s.hang", folder(), name);
    while (access(path, F_OK) == 0) usleep(POLL_US);
}

// Returns the number that is the target of a symbolic link in the folder, or 0.
static long setting(const char *name) {
    int saved_errno = errno;
    char path[PATH_MAX];
    char target[32] = {0};
    snprintf(path, sizeof path, "%s/%s", folder(), name);
    long value = readlink(path, target, sizeof target - 1) > 0 ? atol(target) : 0;
    errno = saved_errno;
    return value;
}

static int delayed_sync(long call, int file) {
    hold_while_hanging(file);
    long seconds = setting("sync");
    if (seconds > 0) sleep(seconds);
    return syscall(call, file);
}

int fsync(int file) { return delayed_sync(SYS_fsync, file); }

int fdatasync(int file) { return delayed_sync(SYS_fdatasync, file); }

static void hold_write(int file, const void *data, size_t size) {
    hold_while_hanging(file);
    hold("write", file, data, size);
    const char *name = getenv("OUTAGE_NAME");
    if (name) hold(name, file, data, size);
}

ssize_t write(int file, const void *data, size_t size) {
    hold_write(file, data, size);
    return syscall(SYS_write, file, data, size);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    hold_write(file, data, size);
    return syscall(SYS_pwrite64, file, data, size, offset);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int code = syscall(SYS_clock_gettime, clock, time);
    if (code == 0 && clock == CLOCK_REALTIME) time->tv_sec += setting("clock");
    return code;
}
