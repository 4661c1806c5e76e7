// A library for LD_PRELOAD. The first sync_file_range of a regular file fails with the error number ERROR, as Linux reports
// a failed write only once. With SANDBOX=true, every call fails.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

int sync_file_range(int file, off64_t offset, off64_t length, unsigned flags) {
    static int calls;
    struct stat found;
    int is_sandbox = strcmp(getenv("SANDBOX"), "true") == 0;
    if (!is_sandbox && (fstat(file, &found) != 0 || !S_ISREG(found.st_mode) || calls++ > 0)) {
        return 0;
    }
    dprintf(2, "{\"msg\":\"the writeback fails\"}\n");
    errno = atoi(getenv("ERROR"));
    return -1;
}
