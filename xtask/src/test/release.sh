# Builds the programs of the commit $1 from git's history, and puts them into the folder $2/$1.
set -eu
[ -d "$2/$1" ] && exit
git cat-file -e "$1^{commit}" || { echo "FAIL this clone lacks the release $1: run git fetch --unshallow"; exit 1; }
# The sources are outside the workspace, so that cargo does not read its settings.
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
# All releases share one build folder. Cargo compares the times of files, so the files get the current time.
git archive "$1" | tar -x -m -C "$sources"
cd "$sources"
CARGO_TARGET_DIR="$2/build" CARGO_BUILD_BUILD_DIR="$2/build" CARGO_INCREMENTAL=0 \
    cargo build --locked --bin etched --bin etchedutl
mkdir -p "$2/$1.new"
cp "$2/build/debug/etched" "$2/build/debug/etchedutl" "$2/$1.new"
mv "$2/$1.new" "$2/$1"
