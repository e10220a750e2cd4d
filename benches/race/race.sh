#!/usr/bin/env bash
# Runs fsbench on Holdfast and its peers in turn, each with three replicas. `cargo xtask bench --peers` runs this.
#   race.sh BINARY SCRATCH RESULTS SYSTEM[,SYSTEM...] [FSBENCH-OPTION...]
#
# Systems: disk, one-mount, two-hosts, snapshots, gluster, moosefs, ceph. `snapshots` is one-mount on a volume that has
# 100 snapshots, each with changes of its own. In two-hosts, a second host lists the root and writes in
# its own directory. The contended rows use that host's mount. A peer gets its second mount just before those rows, and
# one-mount has none. To compare two builds, run this once for each and pass both results to `fsbench.py --compare`.
#
# Each system runs in its own mount, network and PID namespaces. It reaches no other host, and ends with its benchmark.
# Its script takes `start` or `mount`, works in the directory $LAB, and mounts on $LAB/mnt unless given a directory.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
PATH=$PATH:/usr/sbin:/sbin

declare -A packages=(
    [gluster]="glusterfs-server glusterfs-client"
    [moosefs]="moosefs-master moosefs-chunkserver moosefs-client"
    [ceph]="ceph-mon ceph-mgr ceph-mds ceph-osd ceph-fuse"
)

# The first process of one system's namespaces.
measure() {
    local system=$1 results=$2 script=$here/$1.sh status=0
    shift 2
    local bench=(python3 "$here/../fsbench.py" "$LAB/mnt" --label "$system" --json "$results/$system.json" "$@")
    mkdir -p "$LAB/mnt" "$LAB/second"
    case $system in
    disk) exec "${bench[@]}" --second "$LAB/mnt" ;;
    one-mount | snapshots) script=$here/holdfast.sh ;;
    two-hosts)
        script=$here/holdfast.sh
        bench+=(--second "$LAB/second")
        ;;
    *) bench+=(--second "$LAB/second" --mount-second "${script@Q} mount ${LAB@Q}/second && mountpoint ${LAB@Q}/second") ;;
    esac
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /var/log
    ip link set lo up
    "$script" start
    "$script" mount
    mountpoint "$LAB/mnt"
    if [ "$system" = two-hosts ]; then
        "$script" neighbour
    elif [ "$system" = snapshots ]; then
        "$script" snapshots
    fi
    "${bench[@]}" --remount "umount ${LAB@Q}/mnt && ${script@Q} mount && mountpoint ${LAB@Q}/mnt" || status=$?
    # A neighbour that failed would have left the volume to one mount.
    if [ -e "$LAB/neighbour-failed" ]; then
        echo "the second host failed" >&2
        rm -f "$results/$system.json"
        return 1
    fi
    ps -e -o rss=,comm= | awk '$2 ~ /^(holdfast|gluster|mfs|ceph)/ { sum += $1 } END { printf "%d MiB resident after the run\n", sum / 1024 }'
    umount "$LAB/mnt"
    # A peer that is not coherent fails some contended rows. The table names them, and its other rows stand.
    [ $status = 0 ] || { [ -v "packages[$system]" ] && [ -e "$results/$system.json" ]; }
}

if [ "${1:-}" = --inside ]; then
    shift
    measure "$@"
    exit
fi
if [ $# -lt 4 ] || [ "$(id -u)" != 0 ]; then
    echo "usage, as root: $0 BINARY SCRATCH RESULTS SYSTEM[,SYSTEM...] [FSBENCH-OPTION...]" >&2
    exit 2
fi
IFS=, read -r -a systems <<<"$4"
missing=()
for system in "${systems[@]}"; do
    case $system in
    disk | one-mount | two-hosts | snapshots) ;;
    gluster | moosefs | ceph)
        for package in ${packages[$system]}; do
            [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
        done
        ;;
    *)
        echo "unknown system \"$system\"; choose from disk, one-mount, two-hosts, snapshots, gluster, moosefs, ceph" >&2
        exit 2
        ;;
    esac
done
if [ ${#missing[@]} -gt 0 ]; then
    echo "Peers are missing. Their packages may start daemons, so install them yourself:" >&2
    echo "    apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
fi

mkdir -p "$2" "$3"
HOLDFAST=$(realpath "$1") scratch=$(realpath "$2") results=$(realpath "$3")
shift 4
export HOLDFAST LAB=
trap '[ -z "$LAB" ] || rm -rf --one-file-system "$LAB"' EXIT
measured=() failed=0
for system in "${systems[@]}"; do
    echo "measuring $system"
    LAB=$(mktemp -d "$scratch/$system-XXXX")
    rm -f "$results/$system.json"
    if ! unshare --mount --net --pid --kill-child --mount-proc "$0" --inside "$system" "$results" "$@" >"$results/$system.log" 2>&1; then
        echo "$system failed: see $results/$system.log" >&2
        failed=1
    fi
    [ ! -e "$results/$system.json" ] || measured+=("$results/$system.json")
    rm -rf --one-file-system "$LAB"
done
[ ${#measured[@]} -eq 0 ] || python3 "$here/../fsbench.py" --compare "${measured[@]}" | tee "$results/table.txt"
exit $failed
