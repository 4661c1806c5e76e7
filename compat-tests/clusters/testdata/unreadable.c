// A library for LD_PRELOAD. Reads of the file UNREADABLE_INODE fail with EIO if they reach the offset UNREADABLE_FROM.
// As with bad sectors, a new file of the same name can be read.
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static unsigned long long number(const char *name) { return strtoull(getenv(name), NULL, 10); }

ssize_t pread64(int file, void *into, size_t length, off64_t offset) {
    struct stat about;
    if (fstat(file, &about) == 0 && about.st_ino == number("UNREADABLE_INODE") && offset + length > number("UNREADABLE_FROM")) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pread64, file, into, length, offset);
}
