# Builds the binaries of the commit $1, and copies them to the directory $2/$1.
set -eu
[ -d "$2/$1" ] && exit
git cat-file -e "$1^{commit}" || { echo "FAIL the release commit $1 is missing from this clone: run git fetch --unshallow"; exit 1; }
# The sources are outside the workspace, so that cargo does not read its settings.
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
# Cargo compares modification times, so tar must set them to the present.
git archive "$1" | tar -x -m -C "$sources"
cd "$sources"
CARGO_TARGET_DIR="$2/build" CARGO_BUILD_BUILD_DIR="$2/build" CARGO_INCREMENTAL=0 \
    cargo build --locked --bin etched --bin etchedutl
mkdir -p "$2/$1.new"
cp "$2/build/debug/etched" "$2/build/debug/etchedutl" "$2/$1.new"
mv "$2/$1.new" "$2/$1"
