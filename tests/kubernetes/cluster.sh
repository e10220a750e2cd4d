#!/bin/bash
# A Kubernetes cluster of several nodes on one machine, with RBAC and default timings, and without a route to the outside.
# As on GKE, pods of the critical priority classes need a quota.
#
# Each host has its own network, processes, mounts, cgroups, /run, /var/lib and /var/log. Host 0 is the switch, the
# control plane and the DNS server. Host N is the node nN at 10.77.0.1N.
#
#   cluster.sh DIR up NODES           start all hosts; each node imports DIR/images/*.tar
#   cluster.sh DIR in N COMMAND...    run a command on a host; kubectl and helm work on host 0
#   cluster.sh DIR cut|mend N         pull a host's cable, or put it back
#   cluster.sh DIR freeze|thaw N      stop all of its processes, or let them continue
#   cluster.sh DIR kill|boot N        end all of its processes at once, or start the node again
#   cluster.sh DIR lease N SECONDS    restart a node's kubelet with this duration of its lease
#   cluster.sh DIR down               remove all hosts
#
# Needs root, cgroups of version 1, and KUBE_BIN: the directory of etcd, CoreDNS, Helm and Kubernetes.
# KUBELET_STATUS_EVERY sets the kubelets' `nodeStatusUpdateFrequency`.
set -eu
SELF=$(readlink -f "$0")
DIR=$1
export PATH=$KUBE_BIN:/usr/sbin:/usr/bin:/sbin:/bin
API=10.99.0.1
SWITCH=10.77.0.1
CONTROLLERS=(cpu cpuacct cpuset memory devices freezer blkio pids systemd)
NUMBERS=(1 2 3 4 5 6)

start_time() {
    cut -d' ' -f22 "/proc/$1/stat" 2>/dev/null
}

# Prints the id of a host's process 1. Fails if that has ended, even if the id is in use again.
pid_of() {
    local pid started
    read -r pid started 2>/dev/null <"$DIR/n$1/pid" && [ "$(start_time "$pid")" = "$started" ] && echo "$pid"
}

join_cgroups() {
    local group
    while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <"$DIR/n$1/cgroups"
}

on() (
    pid=$(pid_of "$1") || { echo "host $1 is down" >&2 && exit 1; }
    join_cgroups "$1"
    shift
    exec nsenter -t "$pid" -m -n -p -u -i -C env -i PATH="$PATH" HOME="$DIR" KUBECONFIG="$DIR/certs/admin.conf" "$@"
)

# daemon HOST NAME COMMAND...: its process id is in the host's /run/NAME.pid.
daemon() {
    # shellcheck disable=SC2016 # The inner shell expands these.
    on "$1" setsid -f sh -c 'echo $$ >"/run/$0.pid"; exec "$@"' "${@:2}" </dev/null >>"$DIR/log/$2-$1.log" 2>&1
}

await() {
    local end=$((SECONDS + 180))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || { echo "timed out waiting for: $*" >&2 && return 1; }
        sleep 0.5
    done
}

# Process 1 of a host.
init() {
    local name
    # Copies of other programs' mounts would keep those alive.
    awk '$3 ~ /^(fuse$|fuse\.|nsfs)/ || $1 ~ /^\/dev\/loop/ { print $2 }' /proc/mounts | sort -r | xargs -r umount -cil || true
    hostname "n$1"
    mount -t tmpfs run /run
    mount --bind "$DIR/n$1/lib" /var/lib
    mount --bind "$DIR/n$1/log" /var/log
    umount -l /sys
    mount -t sysfs sys /sys
    mount -t tmpfs cgroup /sys/fs/cgroup
    for name in "${CONTROLLERS[@]}"; do
        mount --mkdir -t cgroup -o "${name/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$name"
    done
    # A kubelet would set these for the whole machine.
    for name in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
        cat "/proc/sys/$name" >"/run/${name##*/}"
        mount --bind "/run/${name##*/}" "/proc/sys/$name"
    done
    echo "nameserver $SWITCH" >/run/resolv.conf
    echo "127.0.0.1 localhost n$1" >/run/hosts
    mount --bind /run/resolv.conf /etc/resolv.conf
    mount --bind /run/hosts /etc/hosts
    mount --make-rshared /
    ip link set lo up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    touch "$DIR/n$1/up"
    while :; do sleep 3600 & wait || true; done
}

# Creates a host's cgroups below the caller's, whose limits therefore still apply, and prints them.
make_cgroups() {
    local name group
    for name in "${CONTROLLERS[@]}"; do
        group=/sys/fs/cgroup/$name$(awk -F: -v name="$name" '$2 == name || $2 == "name=" name { print $3 }' /proc/self/cgroup)
        group=$group/holdfast-test-$$-n$1
        mkdir "$group"
        echo "$group"
        if [ "$name" = cpuset ]; then
            cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
            cat "$group/../cpuset.mems" >"$group/cpuset.mems"
        fi
    done
}

host() {
    local pid other
    mkdir -p "$DIR/n$1"/{lib,log}
    rm -f "$DIR/n$1/up"
    make_cgroups "$1" >"$DIR/n$1/cgroups"
    (
        join_cgroups "$1"
        exec setsid unshare -m -n -p -u -i -C -f --mount-proc bash "$SELF" "$DIR" init "$1"
    ) </dev/null >>"$DIR/log/init-$1.log" 2>&1 &
    pid=$!
    disown
    await test -e "$DIR/n$1/up"
    pid=$(pgrep -P "$pid")
    echo "$pid $(start_time "$pid")" >"$DIR/n$1/pid"
    if [ "$1" = 0 ]; then
        on 0 ip -batch - <<<"link add br0 address 02:77:00:00:00:00 type bridge
            addr add $SWITCH/24 dev br0
            addr add $API/32 dev lo
            link set br0 up"
    else
        nsenter -t "$(pid_of 0)" -n ip -batch - <<<"link add v$1 type veth peer name eth0 address 02:77:00:00:00:0$1 netns $pid
            link set v$1 master br0 up"
        on "$1" ip -batch - <<<"addr add 10.77.0.1$1/24 dev eth0
            link set eth0 up
            route add $API via $SWITCH"
    fi
    for other in "${NUMBERS[@]}"; do
        [ "$other" = "$1" ] || echo "route add 10.78.$other.0/24 via 10.77.0.1$other"
    done | on "$1" ip -batch -
}

set_freezer() {
    echo "$2" >"$(grep /freezer/ "$DIR/n$1/cgroups")/freezer.state"
}

remove_cgroups() {
    local group
    while read -r group; do
        [ ! -d "$group" ] || find "$group" -depth -type d -exec rmdir {} + || return
    done <"$DIR/n$1/cgroups"
}

stop() {
    local pid
    if pid=$(pid_of "$1"); then
        # The cable goes first: a dead machine closes no connection.
        [ "$1" = 0 ] || on 0 ip link del "v$1" || true
        kill -9 "$pid"
        set_freezer "$1" THAWED
        await test ! -e "/proc/$pid"
    fi
    await remove_cgroups "$1"
}

# user FILE NAME GROUP: a token and its kubeconfig.
user() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,$2,$2,$3" >>"$DIR/certs/tokens.csv"
    cat >"$DIR/certs/$1.conf" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{ name: test, context: { cluster: test, user: test } }]
users: [{ name: test, user: { token: "$token" } }]
clusters: [{ name: test, cluster: { server: "https://$API", certificate-authority: "$DIR/certs/apiserver.crt" } }]
END
}

control_plane() {
    local certs=$DIR/certs number
    host 0
    openssl genrsa -out "$certs/sa.key" 2048
    user admin admin system:masters
    for number in "${NUMBERS[@]}"; do user "n$number" "system:node:n$number" system:nodes; done
    cat >"$certs/audit.yaml" <<END
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - { level: Metadata, userGroups: ["system:serviceaccounts"] }
  - level: Metadata
    verbs: [create, patch]
    resources: [{ resources: [pods/binding, nodes/status] }, { group: storage.k8s.io, resources: [volumeattachments] }]
END
    cat >"$certs/admission.yaml" <<END
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - resource: pods
          matchScopes: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical] }]
END
    daemon 0 etcd etcd --data-dir /var/lib/etcd --unsafe-no-fsync --log-level warn
    daemon 0 apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --service-cluster-ip-range=10.99.0.0/24 \
        --service-account-issuer=https://kubernetes.default.svc --service-account-key-file="$certs/sa.key" \
        --service-account-signing-key-file="$certs/sa.key" --token-auth-file="$certs/tokens.csv" --authorization-mode=Node,RBAC \
        --enable-admission-plugins=NodeRestriction --cert-dir="$certs" --secure-port=443 --bind-address=$API \
        --advertise-address=$API --allow-privileged=true --kubelet-preferred-address-types=InternalIP \
        --admission-control-config-file="$certs/admission.yaml" \
        --audit-policy-file="$certs/audit.yaml" --audit-log-path="$DIR/log/audit.log"
    await on 0 kubectl get --raw /readyz
    daemon 0 controller-manager kube-controller-manager --kubeconfig="$certs/admin.conf" --leader-elect=false --secure-port=0 \
        --service-account-private-key-file="$certs/sa.key" --root-ca-file="$certs/apiserver.crt" --flex-volume-plugin-dir=/var/lib/flex
    daemon 0 scheduler kube-scheduler --kubeconfig="$certs/admin.conf" --leader-elect=false --secure-port=0
    printf '%s\n' '. {' errors 'kubernetes cluster.local {' "kubeconfig $certs/admin.conf test" 'ttl 30' '}' '}' >"$certs/Corefile"
    daemon 0 dns coredns -conf "$certs/Corefile"
    on 0 kubectl create --validate=false -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
}

configure_node() {
    local home=$DIR/n$1
    mkdir -p "$home/cni"
    cat >"$home/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/pause:test"
  restrict_oom_score_adj = true
  disable_apparmor = true
  cni = { bin_dir = "/usr/lib/cni", conf_dir = "$home/cni" }
END
    cat >"$home/cni/10.conflist" <<END
{ "cniVersion": "0.4.0", "name": "test", "plugins": [
  { "type": "ptp", "ipam": { "type": "host-local", "subnet": "10.78.$1.0/24", "routes": [{ "dst": "10.64.0.0/10" }] } }
] }
END
    cat >"$home/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/flex
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 100Mi }
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$SWITCH]
clusterDomain: cluster.local
nodeStatusUpdateFrequency: ${KUBELET_STATUS_EVERY:-10s}
nodeStatusReportFrequency: 5m
END
}

# Prints a node's local volumes, for the servers' disks.
disks() {
    local disk
    for disk in 1 2 3 4 5 6 7 8; do
        mkdir -p "$DIR/n$1/lib/disks/$disk"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: n$1-$disk }
spec:
  storageClassName: local
  capacity: { storage: 1Ti }
  accessModes: [ReadWriteOnce]
  local: { path: /var/lib/disks/$disk }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [n$1] }] }] }
END
    done
}

start_kubelet() {
    daemon "$1" kubelet kubelet --kubeconfig="$DIR/certs/n$1.conf" --config="$DIR/n$1/kubelet.yaml" --node-ip="10.77.0.1$1"
}

lease() {
    local pid
    pid=$(on "$1" cat /run/kubelet.pid)
    on "$1" kill "$pid"
    await on "$1" test ! -e "/proc/$pid/exe"
    sed -i -e '/^nodeLeaseDurationSeconds/d' -e "1a nodeLeaseDurationSeconds: $2" "$DIR/n$1/kubelet.yaml"
    # The kubelet writes the duration only into a new lease.
    on 0 kubectl delete lease --namespace=kube-node-lease "n$1"
    start_kubelet "$1"
}

boot() {
    local home=$DIR/n$1 image
    host "$1"
    daemon "$1" containerd containerd --config "$home/containerd.toml"
    await on "$1" ctr version
    if [ ! -e "$home/imported" ]; then
        for image in "$DIR"/images/*.tar; do on "$1" ctr -n k8s.io images import "$image"; done >"$home/imported"
    fi
    start_kubelet "$1"
}

up() {
    local number
    mkdir -p "$DIR"/{log,certs}
    control_plane
    for number in $(seq "$1"); do
        configure_node "$number"
        boot "$number"
        disks "$number"
    done >"$DIR/disks.yaml"
    on 0 kubectl create --validate=false -f "$DIR/disks.yaml"
    for number in $(seq "$1"); do await on 0 kubectl wait --for=condition=Ready "node/n$number"; done
}

case $2 in
up | init | boot | lease) "${@:2}" ;;
in) on "${@:3}" ;;
cut) on 0 ip link set "v$3" nomaster ;;
mend) on 0 ip link set "v$3" master br0 ;;
freeze) set_freezer "$3" FROZEN ;;
thaw) set_freezer "$3" THAWED ;;
kill) stop "$3" ;;
down)
    status=0
    for number in "${NUMBERS[@]}" 0; do [ ! -e "$DIR/n$number/cgroups" ] || stop "$number" || status=1; done
    exit $status
    ;;
*)
    echo "unknown command $2; see the header of $0" >&2
    exit 2
    ;;
esac
