#!/usr/bin/env bash
# CephFS: one monitor, one manager, an active and a standby metadata server, three BlueStore OSDs on files, three
# copies, and ceph-fuse.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}"
export CEPH_CONF=$LAB/ceph.conf
monitor="[v2:10.77.0.1:3300,v1:10.77.0.1:6789]"

configure() {
    cat >"$CEPH_CONF" <<END
[global]
fsid = $1
mon host = $monitor
public network = 10.77.0.0/24
osd pool default size = 3
osd pool default min size = 2
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
osd memory target = 1073741824
bluestore block size = 12884901888
mon data avail crit = 1
mon data = $LAB/mon
mgr data = $LAB/mgr
mds data = $LAB/mds-\$id
osd data = $LAB/osd-\$id
[client.admin]
keyring = $LAB/admin.keyring
END
}

is_ready() {
    [[ $(on 1 ceph mds stat) == *up:active* && $(on 1 ceph pg stat) =~ ^[0-9]+\ pgs:\ [0-9]+\ active\+clean\; ]]
}

case $1 in
start)
    make_hosts
    fsid=$(cat /proc/sys/kernel/random/uuid)
    configure "$fsid"
    mkdir -p "$LAB"/{mon,mgr,mds-host1,mds-host2,osd-0,osd-1,osd-2} /run/ceph /var/log/ceph
    ceph-authtool --create-keyring "$LAB/admin.keyring" --gen-key -n client.admin \
        --cap mon 'allow *' --cap osd 'allow *' --cap mds 'allow *' --cap mgr 'allow *'
    ceph-authtool --create-keyring "$LAB/mon.keyring" --gen-key -n mon. --cap mon 'allow *'
    ceph-authtool "$LAB/mon.keyring" --import-keyring "$LAB/admin.keyring"
    monmaptool --create --addv a "$monitor" --fsid "$fsid" "$LAB/monmap"
    on 1 ceph-mon --mkfs -i a --monmap "$LAB/monmap" --keyring "$LAB/mon.keyring"
    on 1 ceph-mon -i a
    on 1 ceph auth get-or-create mgr.x mon 'allow profile mgr' osd 'allow *' mds 'allow *' >"$LAB/mgr/keyring"
    on 1 ceph-mgr -i x
    for n in 0 1 2; do
        uuid=$(cat /proc/sys/kernel/random/uuid)
        on 1 ceph osd new "$uuid"
        on 1 ceph auth get-or-create osd.$n mon 'allow profile osd' mgr 'allow profile osd' osd 'allow *' >"$LAB/osd-$n/keyring"
        on $((n + 1)) ceph-osd -i $n --mkfs --osd-uuid "$uuid"
        on $((n + 1)) ceph-osd -i $n
    done
    for n in 1 2; do
        name=host$n
        on 1 ceph auth get-or-create mds.$name mon 'allow profile mds' osd 'allow *' mds 'allow *' mgr 'allow profile mds' >"$LAB/mds-$name/keyring"
        on $n ceph-mds -i $name
    done
    on 1 ceph osd pool create race-metadata 16
    on 1 ceph osd pool create race-data 32
    on 1 ceph fs new race race-metadata race-data
    wait_for is_ready
    ;;
mount) on_client "${2:-$LAB/mnt}" ceph-fuse "${2:-$LAB/mnt}" ;;
esac
