#!/usr/bin/env bash
# Runs the package's preinst beside a stand-in for the installed program.
#   preinst.sh EMPTY-FOLDER
set -euo pipefail
preinst=$(cd "$(dirname "$0")/../../deploy/package" && pwd)/preinst
DPKG_ROOT=$(cd "$1" && pwd -P)
export DPKG_ROOT STATUS=
program=$DPKG_ROOT/usr/bin/holdfast
data=$DPKG_ROOT/data
mkdir -p "${program%/*}" "$data/shard-0"

install_version() {
    rm -f "$program"
    cc -x c -o "$program" - <<END
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words) {
    if (!strcmp(words[1], "--version")) return puts("holdfast $1 (abc1234)") < 0;
    if (!strcmp(words[1], "admin")) return puts(getenv("STATUS")) < 0;
    puts("ready");
    fflush(stdout);
    return getchar() != EOF;
}
END
}

# Starts the program with a file open. It ends when its input does.
start() {
    coproc running { exec "$program" "$1" 4>"$2"; }
    read -r _ <&"${running[0]}"
    pid=$!
}

stop() {
    local input=${running[1]}
    exec {input}>&-
    wait "$pid"
}

refuses() {
    local said
    if said=$("$preinst" upgrade 2>&1); then
        echo "installed beside: $1" >&2
        exit 1
    fi
    grep -F -- "$1" <<<"$said"
}

"$preinst" install
install_version 0.4.0
"$preinst" upgrade

# A supervisor keeps the binary with which it began.
start mount /dev/null
install_version 0.5.0
refuses "process $pid ($program mount) runs holdfast 0.4.0"
"$preinst" abort-upgrade
stop

start metadata "$data/shard-0/log"
echo "format 14 cluster c metadata 1" >"$data/IDENTITY"
refuses "process $pid ($program metadata) serves a cluster below feature level 5"
echo "format 15 cluster c metadata 1" >"$data/IDENTITY"
"$preinst" upgrade
stop

STATUS="feature level 4: the upgrade is not finalized" refuses "the cluster runs at feature level 4"
table="feature level 5: finalized
ROLE      ID  WHERE           BUILD            LEVEL  NOTE
metadata  1   10.0.1.0:4100   0.5.0 (abc1234)  5
mount     7   node-2:/mnt/db  VERSION (abc1234)  5"
STATUS=${table/VERSION/0.4.0} refuses "the mount node-2:/mnt/db (session 7) runs holdfast 0.4.0"
STATUS=${table/VERSION/0.5.0} "$preinst" upgrade
