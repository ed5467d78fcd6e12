// Preloaded into a node. Counts the steps that change files: writes, syncs and renames. From step number $FAIL_AT on,
// the disk is full, or, if $FAIL_BY_KILL is set, the process is killed. The fault creates the file $FAIL_MARK.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static atomic_long steps;

static bool fails(void) {
    if (++steps < atol(getenv("FAIL_AT"))) {
        return false;
    }
    close(open(getenv("FAIL_MARK"), O_CREAT | O_WRONLY, 0600));
    if (getenv("FAIL_BY_KILL")) {
        kill(getpid(), SIGKILL);
    }
    errno = ENOSPC;
    return true;
}

static bool is_data_file(int descriptor) {
    struct stat status;
    return descriptor > STDERR_FILENO && fstat(descriptor, &status) == 0 && S_ISREG(status.st_mode);
}

ssize_t write(int descriptor, const void *bytes, size_t count) {
    return is_data_file(descriptor) && fails() ? -1 : syscall(SYS_write, descriptor, bytes, count);
}

ssize_t pwrite64(int descriptor, const void *bytes, size_t count, off64_t offset) {
    return fails() ? -1 : syscall(SYS_pwrite64, descriptor, bytes, count, offset);
}

int fsync(int descriptor) { return fails() ? -1 : syscall(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return fails() ? -1 : syscall(SYS_fdatasync, descriptor); }
int rename(const char *from, const char *to) {
    return fails() ? -1 : syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}
