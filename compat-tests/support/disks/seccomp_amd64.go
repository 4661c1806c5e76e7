package disks

// seccompCall is the number of seccomp(2), which the syscall package has for newer architectures only.
const seccompCall = 317
