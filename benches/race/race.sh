#!/usr/bin/env bash
# Runs fsbench on Holdfast and its peers in turn, each with three replicas. `cargo xtask bench --peers` runs this.
#   race.sh BINARY SCRATCH RESULTS SYSTEM[,SYSTEM...] [OPTION...] [FSBENCH-OPTION...]
#
#   --before BINARY     another build. A Holdfast system whose name ends in -before runs it: one-mount-before
#   --delay-ms MS       delay each packet between hosts, so that a round trip takes twice that long
#   --idle-seconds S    leave each system idle for S seconds and measure the next S, before and after its benchmark
#
# Systems: disk, one-mount, two-hosts, snapshots, storage-host, tenfold, gluster, moosefs, ceph, seaweedfs, juicefs.
# `storage-host` has its mount on a server host. `tenfold` is one-mount at ten times the sizes, with one repeat.
# `snapshots` is one-mount on a volume that has 100 snapshots, each with changes of its own. In two-hosts, a second host
# lists the root and writes in its own directory. The contended rows use that host's mount. A peer gets its second mount
# just before those rows, and one-mount has none. Six more hosts mount for `eight_create` alone.
# The workload `disk_cache` runs on one-mount, two-hosts and juicefs.
#
# Each system runs in its own mount, network and PID namespaces, on the hosts of hosts.sh, and ends with its benchmark.
# Its script takes `start` or `mount`, works in the directory $LAB, and mounts on $LAB/mnt unless given a directory.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
PATH=$PATH:/usr/sbin:/sbin
# The hosts of a race reach only each other.
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
# shellcheck source=benches/race/hosts.sh
. "$here/hosts.sh"

declare -A packages=(
    [gluster]="glusterfs-server glusterfs-client"
    [moosefs]="moosefs-master moosefs-chunkserver moosefs-client"
    [ceph]="ceph-mon ceph-mgr ceph-mds ceph-osd ceph-fuse"
    # Debian does not have these two.
    [seaweedfs]="curl"
    [juicefs]="curl"
)
declare -A other_programs=([seaweedfs]="weed" [juicefs]="juicefs redis-server weed")
programs='holdfast|gluster|mfs|ceph|weed|juicefs|redis'

# idle MOMENT: with --idle-seconds, prints the CPU use and memory of the system's processes once they have settled.
idle() {
    [ -n "$IDLE_SECONDS" ] || return 0
    sleep "$IDLE_SECONDS"
    "$here/../usage.py" "$programs" "$1" --seconds "$IDLE_SECONDS"
}

# The first process of one system's namespaces.
measure() {
    local name=$1 system=${1%-before} output=$2/$1 script=$here/$1.sh status=0
    shift 2
    local bench=(python3 "$here/../fsbench.py" "$LAB/mnt" --json "$output.json" "$@")
    local label="$*${DELAY_MS:+ --delay-ms $DELAY_MS}${IDLE_SECONDS:+ --idle-seconds $IDLE_SECONDS}"
    mkdir -p "$LAB/mnt" "$LAB/second"
    # The copy has the name that $programs expects, and a build during the race cannot replace it.
    [ "$name" = "$system" ] || HOLDFAST=$BEFORE
    cp "$HOLDFAST" "$LAB/holdfast"
    export HOLDFAST=$LAB/holdfast MOUNT_HOST=4
    case $system in
    disk) exec "${bench[@]}" --label="$*" --second "$LAB/mnt" --further "$LAB/mnt" ;;
    one-mount | snapshots) script=$here/holdfast.sh ;;
    storage-host) script=$here/holdfast.sh MOUNT_HOST=1 ;;
    tenfold)
        script=$here/holdfast.sh
        bench+=(--scale 10 --repeats 1)
        ;;
    two-hosts)
        script=$here/holdfast.sh
        bench+=(--second "$LAB/second" --further "$LAB/host-%d" --mount-further "${script@Q} mount")
        ;;
    *)
        bench+=(--second "$LAB/second" --mount-second "${script@Q} mount ${LAB@Q}/second && mountpoint ${LAB@Q}/second")
        bench+=(--further "$LAB/host-%d" --mount-further "${script@Q} mount")
        ;;
    esac
    case $name in
    one-mount | two-hosts | juicefs) bench+=(--cache-control "${here@Q}/cache.sh ${script@Q}") ;;
    esac
    [ -v "packages[$system]" ] || label="$("$HOLDFAST" --version | head -n 1); $label"
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /var/log
    ip link set lo up
    "$script" start
    [ -z "$DELAY_MS" ] || delay_hosts "$DELAY_MS"
    "$script" mount
    mountpoint "$LAB/mnt"
    idle "idle before the run" >>"$output.footprint"
    if [ "$system" = two-hosts ]; then
        "$script" neighbour
    elif [ "$system" = snapshots ]; then
        "$script" snapshots
    fi
    bench+=(--label="$label" --processes "$programs")
    "${bench[@]}" --remount "umount ${LAB@Q}/mnt && ${script@Q} mount && mountpoint ${LAB@Q}/mnt" || status=$?
    # A neighbour that failed would have left the volume to one mount.
    if [ -e "$LAB/neighbour-failed" ]; then
        echo "the second host failed" >&2
        rm -f "$output.json"
        return 1
    fi
    "$here/../usage.py" "$programs" "after the run" >>"$output.footprint"
    idle "idle after the run" >>"$output.footprint"
    umount "$LAB/mnt"
    # A peer that is not coherent fails some contended rows. The table names them, and its other rows stand.
    [ $status = 0 ] || { [ -v "packages[$system]" ] && [ -e "$output.json" ]; }
}

if [ "${1:-}" = --inside ]; then
    shift
    measure "$@"
    exit
fi
if [ $# -lt 4 ] || [ "$(id -u)" != 0 ]; then
    echo "usage, as root: $0 BINARY SCRATCH RESULTS SYSTEM[,SYSTEM...] [OPTION...] [FSBENCH-OPTION...]" >&2
    exit 2
fi
IFS=, read -r -a systems <<<"$4"
binary=$1 scratch=$2 results=$3
shift 4

refuse() {
    echo "$1" >&2
    exit 2
}

export BEFORE='' DELAY_MS='' IDLE_SECONDS=''
options=()
while [ $# -gt 0 ]; do
    case $1 in
    --before)
        [[ -f ${2:-} && -x $2 ]] || refuse "--before needs the path of a holdfast binary"
        BEFORE=$(realpath "$2")
        shift
        ;;
    --delay-ms | --idle-seconds)
        [[ ${2:-} =~ ^[0-9]+(\.[0-9]+)?$ ]] || refuse "$1 needs a number, such as 1 or 0.5"
        if [ "$1" = --delay-ms ]; then DELAY_MS=$2; else IDLE_SECONDS=$2; fi
        shift
        ;;
    *) options+=("$1") ;;
    esac
    shift
done
[[ -z $BEFORE || ${systems[*]} == *-before* ]] || refuse "no system runs the build of --before; add one, such as one-mount-before"
[ -z "$DELAY_MS" ] || command -v iptables >/dev/null || refuse "--delay-ms needs iptables: apt-get install iptables"
[[ -f $binary && -x $binary ]] || refuse "$binary is not a holdfast binary; build one with: cargo build --release"
python3 "$here/../fsbench.py" --list "${options[@]}" >/dev/null
missing=()
for system in "${systems[@]}"; do
    case $system in
    disk | one-mount | two-hosts | snapshots | storage-host | tenfold) ;;
    one-mount-before | two-hosts-before | snapshots-before | storage-host-before | tenfold-before)
        [ -n "$BEFORE" ] || refuse "$system needs --before BINARY"
        ;;
    gluster | moosefs | ceph | seaweedfs | juicefs)
        for program in ${other_programs[$system]:-}; do
            command -v "$program" >/dev/null ||
                refuse "$system needs the program $program in PATH. conda-forge has the packages seaweedfs and redis-server"
        done
        for package in ${packages[$system]}; do
            [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
        done
        ;;
    *)
        echo "unknown system \"$system\"; choose from disk, one-mount, two-hosts, snapshots, storage-host, tenfold, gluster, moosefs, ceph, seaweedfs, juicefs" >&2
        exit 2
        ;;
    esac
done
if [ ${#missing[@]} -gt 0 ]; then
    echo "Peers are missing. Their packages may start daemons, so install them yourself:" >&2
    echo "    apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
fi

mkdir -p "$scratch" "$results"
HOLDFAST=$(realpath "$binary") scratch=$(realpath "$scratch") results=$(realpath "$results")
export HOLDFAST LAB=
trap '[ -z "$LAB" ] || rm -rf --one-file-system "$LAB"' EXIT
measured=() failed=0
for system in "${systems[@]}"; do
    echo "measuring $system"
    started=$SECONDS
    LAB=$(mktemp -d "$scratch/$system-XXXX")
    rm -f "$results/$system".{json,footprint}
    if ! unshare --mount --net --ipc --pid --kill-child --mount-proc "$0" --inside "$system" "$results" "${options[@]}" >"$results/$system.log" 2>&1; then
        echo "$system failed: see $results/$system.log" >&2
        failed=1
    fi
    [ ! -e "$results/$system.json" ] || measured+=("$results/$system.json")
    rm -rf --one-file-system "$LAB"
    echo "$system took $((SECONDS - started)) s"
done
if [ ${#measured[@]} -gt 0 ]; then
    python3 "$here/../fsbench.py" --compare "${measured[@]}" >"$results/table.txt"
    "$here/report.py" "${measured[@]}" | tee "$results/report.md"
fi
exit $failed
