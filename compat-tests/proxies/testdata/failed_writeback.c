// A library for LD_PRELOAD. The first sync_file_range fails with the error number ERROR, as Linux reports an error only once.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>

int sync_file_range(int file, off64_t offset, off64_t length, unsigned flags) {
    static int calls;
    if (calls++ > 0) {
        return 0;
    }
    dprintf(2, "{\"msg\":\"the writeback fails\"}\n");
    errno = atoi(getenv("ERROR"));
    return -1;
}
