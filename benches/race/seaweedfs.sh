#!/usr/bin/env bash
# SeaweedFS: one master, three volume servers, one filer on LevelDB, three copies, and the FUSE client. With these
# defaults it replicates no metadata and does not sync its disks.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
: "${LAB:?}"
master=127.0.0.1:9333 filer=127.0.0.1:8888
# Two more copies, on other servers of the same rack.
copies=002

# The programs look for their configuration in the working directory.
start_weed() {
    (cd "$LAB" && exec weed -logtostderr "$@" </dev/null) &
}

mount_volume() {
    start_weed mount -filer=$filer -dir="$1" -cacheDir="$(mktemp -d "$LAB/cache-XXXX")" -replication=$copies
    wait_for mountpoint -q "$1"
}

takes_writes() {
    head -c 65536 /dev/urandom | curl --silent --fail --noproxy '*' --output /dev/null --form file=@- "http://$filer/probe"
}

case $1 in
start)
    mkdir "$LAB"/{master,filer,volume-1,volume-2,volume-3}
    start_weed master -ip=127.0.0.1 -mdir="$LAB/master" -peers=none -defaultReplication=$copies \
        -volumeSizeLimitMB=1024 -telemetry=false
    for n in 1 2 3; do
        start_weed volume -ip=127.0.0.1 -port=808$n -dir="$LAB/volume-$n" -max=20 -master=$master
    done
    start_weed filer -ip=127.0.0.1 -master=$master -defaultStoreDir="$LAB/filer" -defaultReplicaPlacement=$copies
    wait_for takes_writes
    ;;
mount) mount_volume "${2:-$LAB/mnt}" ;;
esac
