#!/bin/sh
# Runs rustdoc's lints without writing pages, whose search index takes most of the time. The option is unstable.
# Setting RUSTC_BOOTSTRAP for cargo itself would recompile the dependencies.
RUSTC_BOOTSTRAP=1 exec rustdoc -Zunstable-options --check "$@"
