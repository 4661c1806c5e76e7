# Runs the library tests of the commit $1, unchanged, against the current sources. Builds in the directory $2.
set -eu
git cat-file -e "$1^{commit}" || { echo "FAIL the release commit $1 is missing from this clone: run git fetch --unshallow"; exit 1; }
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -m -C "$sources"
rm -r "$sources/crates/server/tests"
git archive "$1" crates/server/tests | tar -x -m -C "$sources"
cd "$sources"
CARGO_TARGET_DIR="$2/build" CARGO_BUILD_BUILD_DIR="$2/build" CARGO_INCREMENTAL=0 \
    cargo test --locked --package etched-server --test '*'
