// A library for LD_PRELOAD. The process sees CORES usable cores.
#include <stdlib.h>
#include <string.h>

int sched_getaffinity(int process, size_t bytes, unsigned char *set) {
    memset(set, 0, bytes);
    for (int core = atoi(getenv("CORES")) - 1; core >= 0; core--) {
        set[core / 8] |= 1 << core % 8;
    }
    return 0;
}
