// A library for LD_PRELOAD. Each read at an offset is slow, and appends its thread and its offset to the file READS.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void *into, size_t length, off64_t offset) {
    char name[16];
    prctl(PR_GET_NAME, name);
    int reads = open(getenv("READS"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    dprintf(reads, "%s,%lld\n", name, (long long)offset);
    close(reads);
    usleep(500);
    return syscall(SYS_pread64, file, into, length, offset);
}
