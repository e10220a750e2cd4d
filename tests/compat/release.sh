#!/bin/bash
# Prints the path of a release's binary, which is built from git history and kept. releases.txt lists the releases.
#   release.sh TARGET-FOLDER [VERSION]    the binary
#   release.sh --commit [VERSION]         the release's commit
# The default is the previous release. $HOLDFAST_RELEASE_BIN can name the binary of that one.
set -euo pipefail
table=$(dirname "$0")/releases.txt
previous=$(awk '/^[0-9]/ { version = $1 } END { print version }' "$table")
version=${2:-$previous}
commit=$(awk -v version="$version" '$1 == version { print $2 }' "$table")
if [ -z "$commit" ]; then
    echo "$version is not a release: see $table" >&2
    exit 1
fi

if [ "$1" = --commit ]; then
    echo "$commit"
    exit
fi
if [ "$version" != "$previous" ]; then
    unset HOLDFAST_RELEASE_BIN
fi
program=${HOLDFAST_RELEASE_BIN:-$1/holdfast-$commit}
# Tests that run at the same time wait for one build.
mkdir -p "$1"
exec 9>"$1/holdfast-$commit.lock"
flock 9
if [ -z "${HOLDFAST_RELEASE_BIN:-}" ] && [ ! -e "$program" ]; then
    mkdir -p "$program.build"
    if ! git -C "$(dirname "$0")/../.." archive "$commit" | tar -x -C "$program.build"; then
        echo "cannot unpack $commit: run \`git fetch --unshallow\`, or put its binary at $program" >&2
        exit 1
    fi
    (cd "$program.build" && HOLDFAST_COMMIT=$commit cargo build --release --locked --package holdfast --target-dir target)
    mv "$program.build/target/release/holdfast" "$program"
    rm -r "$program.build"
fi
echo "$program"
