// With LD_PRELOAD, this stops a process just before or after it renames a file, so that a power cut hits that moment.
// The file /run/freeze/before-NAME or /run/freeze/after-NAME asks for it. NAME is the old name, without its folder.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

static void stop_if_asked(const char *moment, const char *path) {
    int error = errno;
    char request[PATH_MAX];
    snprintf(request, sizeof request, "/run/freeze/%s-%s", moment, basename(path));
    if (access(request, F_OK) == 0) {
        raise(SIGSTOP);
    }
    errno = error;
}

int rename(const char *from, const char *to) {
    stop_if_asked("before", from);
    int result = renameat(AT_FDCWD, from, AT_FDCWD, to);
    stop_if_asked("after", from);
    return result;
}
