package disks

import "syscall"

const seccompCall = syscall.SYS_SECCOMP
