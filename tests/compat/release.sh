#!/bin/bash
# Prints the path of the previous release's binary: $HOLDFAST_RELEASE_BIN, or one that is built from git history and kept.
#   release.sh TARGET-FOLDER    the binary
#   release.sh --commit         the release's commit
set -euo pipefail
COMMIT=4e2b90d

if [ "$1" = --commit ]; then
    echo $COMMIT
    exit
fi
program=${HOLDFAST_RELEASE_BIN:-$1/holdfast-$COMMIT}
if [ -z "${HOLDFAST_RELEASE_BIN:-}" ] && [ ! -e "$program" ]; then
    mkdir -p "$program.build"
    if ! git -C "$(dirname "$0")/../.." archive $COMMIT | tar -x -C "$program.build"; then
        echo "cannot unpack $COMMIT: run \`git fetch --unshallow\`, or name its binary in HOLDFAST_RELEASE_BIN" >&2
        exit 1
    fi
    (cd "$program.build" && HOLDFAST_COMMIT=$COMMIT cargo build --release --locked --package holdfast --target-dir target)
    mv "$program.build/target/release/holdfast" "$program"
    rm -r "$program.build"
fi
echo "$program"
