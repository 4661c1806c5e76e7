#!/bin/sh
# Cargo runs this wrapper for workspace crates, and passes the compiler and its arguments. Dependencies are reused from
# the simulation build without instrumentation, so only our own code guides the fuzzer.
optimised="-Copt-level=2 -Cdebuginfo=0 -Cdebug-assertions=on -Coverflow-checks=on"
sancov="-Cllvm-args=-sanitizer-coverage"
case "$*" in
*"--crate-name etched_fuzz "*) exec "$@" $optimised --cfg libfuzzer ;;
*"--crate-name build_script_build "* | *--print* | *-vV) exec "$@" ;;
*)
    exec "$@" $optimised -Cinstrument-coverage -Cpasses=sancov-module $sancov-level=3 \
        $sancov-inline-8bit-counters $sancov-pc-table $sancov-trace-compares \
        "-Clink-arg=$LLVM/lib/libFuzzer.a" -Clink-arg=-lstdc++
    ;;
esac
