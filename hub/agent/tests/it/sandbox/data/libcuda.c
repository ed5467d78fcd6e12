/* Stands in for NVIDIA's library. ROOT is the folder of the pretended machine. */
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { NO_DEVICE = 100, OPERATING_SYSTEM = 304 };

static void *name_thread(void *is_named) {
    char path[64];
    snprintf(path, sizeof path, "/proc/self/task/%ld/comm", syscall(SYS_gettid));
    *(int *)is_named = write(open(path, O_WRONLY | O_CREAT | O_TRUNC, 0666), "cuda", 4) == 4;
    return NULL;
}

int cuInit(unsigned flags) {
    /* The first call after a boot creates this device. */
    if (access(ROOT "/dev/nvidia-uvm", F_OK) != 0) link(ROOT "/dev/nvidiactl", ROOT "/dev/nvidia-uvm");
    if (open(ROOT "/dev/nvidia-uvm", O_RDWR) < 0 || open(ROOT "/dev/nvidia0", O_RDWR) < 0) return NO_DEVICE;

    /* An address that has only its family makes the kernel choose an abstract one. */
    int listener = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    struct sockaddr address = {AF_UNIX};
    if (bind(listener, &address, sizeof address.sa_family) != 0 || listen(listener, 1) != 0) return OPERATING_SYSTEM;

    int is_named = 0;
    pthread_t thread;
    if (pthread_create(&thread, NULL, name_thread, &is_named) == 0) pthread_join(thread, NULL);
    return is_named && open(ROOT "/" NEEDED, O_RDONLY) >= 0 ? 0 : OPERATING_SYSTEM;
}
