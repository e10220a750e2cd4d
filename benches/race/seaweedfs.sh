#!/usr/bin/env bash
# SeaweedFS: one master, three volume servers, one filer on LevelDB, three copies, and the FUSE client. With these
# defaults it replicates no metadata and does not sync its disks.
#   start [FILER-OPTION...] | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}"
master=10.77.0.1:9333 filer=10.77.0.1:8888
# Two more copies, on other servers of the same rack.
copies=002

# The programs look for their configuration in the working directory.
cd "$LAB"

mount_volume() {
    on_client "$1" weed -logtostderr mount -filer=$filer -dir="$1" \
        -cacheDir="$(mktemp -d "$LAB/cache-XXXX")" -replication=$copies </dev/null &
    wait_for mountpoint -q "$1"
}

takes_writes() {
    head -c 65536 /dev/urandom | on 1 curl --silent --fail --output /dev/null --form file=@- "http://$filer/probe"
}

case $1 in
start)
    make_hosts
    mkdir "$LAB"/{master,filer,volume-1,volume-2,volume-3}
    on 1 weed -logtostderr master -ip=10.77.0.1 -mdir="$LAB/master" -peers=none -defaultReplication=$copies \
        -volumeSizeLimitMB=1024 -telemetry=false </dev/null &
    for n in 1 2 3; do
        on $n weed -logtostderr volume -ip=10.77.0.$n -dir="$LAB/volume-$n" -max=30 -master=$master </dev/null &
    done
    on 1 weed -logtostderr filer -ip=10.77.0.1 -master=$master -defaultStoreDir="$LAB/filer" \
        -defaultReplicaPlacement=$copies "${@:2}" </dev/null &
    wait_for takes_writes
    ;;
mount) mount_volume "${2:-$LAB/mnt}" ;;
esac
