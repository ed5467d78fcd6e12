// Preloaded into a node: while the file $SYNC_LOG exists, each sync takes 0.25 s, and appends its file's path to it.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int slow_sync(long call, int descriptor) {
    int log = open(getenv("SYNC_LOG"), O_WRONLY | O_APPEND);
    if (log >= 0) {
        char link[64];
        char path[4096];
        snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
        int length = readlink(link, path, sizeof path);
        usleep(250000);
        dprintf(log, "%.*s\n", length, path);
        close(log);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return slow_sync(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return slow_sync(SYS_fdatasync, descriptor); }
