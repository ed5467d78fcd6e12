// Preloaded into a node. While the file $SYNC_LOG exists, each sync appends its file's path to it, and each sync of the
// journal waits for the file $SYNC_PERMIT, which it removes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void wait_for_permit(void) {
    while (unlink(getenv("SYNC_PERMIT")) != 0 && access(getenv("SYNC_LOG"), F_OK) == 0) {
        usleep(5000);
    }
}

static int gated_sync(long call, int descriptor) {
    int log = open(getenv("SYNC_LOG"), O_WRONLY | O_APPEND);
    if (log >= 0) {
        char link[64];
        char path[4096] = {0};
        snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
        if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "raft.journal")) {
            wait_for_permit();
        }
        dprintf(log, "%s\n", path);
        close(log);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return gated_sync(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return gated_sync(SYS_fdatasync, descriptor); }
