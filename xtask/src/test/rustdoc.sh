#!/bin/sh
# Runs the lints of rustdoc, and writes no pages: their search index takes most of the time. The option is unstable.
# If cargo itself had this variable, it would compile libraries again.
RUSTC_BOOTSTRAP=1 exec rustdoc -Zunstable-options --check "$@"
