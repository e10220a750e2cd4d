#!/usr/bin/env bash
# MooseFS: one master (the free edition has no failover), three chunk servers, three copies, and the FUSE client.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}"
master=10.77.0.1

mount_volume() {
    on_client "$1" mfsmount "$1" -H $master
}

has_three_copies() {
    dd if=/dev/zero of="$LAB/mnt/probe" bs=4k count=1 conv=fsync status=none &&
        [ "$(on_client "$LAB/mnt" mfsfileinfo "$LAB/mnt/probe" | grep -c 'copy [0-9]')" = 3 ] && return
    rm -f "$LAB/mnt/probe"
    return 1
}

case $1 in
start)
    make_hosts
    mkdir "$LAB/master"
    cp /var/lib/mfs/metadata.mfs.empty "$LAB/master/metadata.mfs"
    echo "* / rw,alldirs,admin,maproot=0:0" >"$LAB/exports.cfg"
    cat >"$LAB/master.cfg" <<END
WORKING_USER = root
WORKING_GROUP = root
DATA_PATH = $LAB/master
EXPORTS_FILENAME = $LAB/exports.cfg
END
    on 1 mfsmaster -c "$LAB/master.cfg" start
    for n in 1 2 3; do
        mkdir "$LAB/server-$n" "$LAB/disk-$n"
        echo "$LAB/disk-$n" >"$LAB/disk-$n.cfg"
        # Without HDD_FSYNC_BEFORE_CLOSE, the chunk servers never sync.
        cat >"$LAB/server-$n.cfg" <<END
WORKING_USER = root
WORKING_GROUP = root
DATA_PATH = $LAB/server-$n
HDD_CONF_FILENAME = $LAB/disk-$n.cfg
HDD_FSYNC_BEFORE_CLOSE = 1
MASTER_HOST = $master
BIND_HOST = 10.77.0.$n
CSSERV_LISTEN_HOST = 10.77.0.$n
END
        on $n mfschunkserver -c "$LAB/server-$n.cfg" start
    done
    mount_volume "$LAB/mnt"
    on_client "$LAB/mnt" mfssetgoal 3 "$LAB/mnt"
    on_client "$LAB/mnt" mfssettrashtime 0 "$LAB/mnt"
    wait_for has_three_copies
    umount "$LAB/mnt"
    ;;
mount) mount_volume "${2:-$LAB/mnt}" ;;
esac
