/* Wraps the OpenCL library, and makes its device misbehave while a file with the fault's name is in FOLDER. */
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <unistd.h>

/* Words of a Monte Carlo program's output: a 32nd of its samples, and part of their sum. */
enum { SAMPLE_COUNT = 0, SUM = 6 * 32 };

int clEnqueueReadBuffer(void *queue, void *buffer, unsigned blocks, size_t offset, size_t size, uint64_t (*output)[2],
                        unsigned wait_count, void *waits, void *event) {
    __typeof__(clEnqueueReadBuffer) *real = dlsym(dlopen("libOpenCL.so.1", RTLD_NOW), "clEnqueueReadBuffer");
    int status = real(queue, buffer, blocks, offset, size, output, wait_count, waits, event);
    if (offset == 0) return status;

    int launches = open(FOLDER "/launches", O_WRONLY | O_CREAT | O_APPEND, 0666);
    if (write(launches, "x", 1) != 1 || access(FOLDER "/crash", F_OK) == 0) raise(SIGKILL);
    close(launches);
    if (unlink(FOLDER "/hang") == 0) pause();

    int is_large = 0;
    for (size_t i = 0; i < size / sizeof *output; i++) is_large |= output[i][0] == SAMPLE_COUNT && output[i][1] > 1000;
    int is_wrong = access(FOLDER "/wrong", F_OK) == 0 || (is_large && access(FOLDER "/wrong-under-load", F_OK) == 0);
    for (size_t i = 0; i < size / sizeof *output; i++) output[i][1] += is_wrong && output[i][0] == SUM;
    return status;
}
