# shellcheck shell=bash
# The hosts of a race, which are the same for every system. Each is a network namespace on one bridge, and host N has the
# address 10.77.0.N. Hosts 1 to 3 run servers, and hosts 4 to 11 mount.

# on N COMMAND...
on() {
    nsenter "--net=/run/netns/host-$1" "${@:2}"
}

make_hosts() {
    local n
    ip link add br0 up type bridge
    for n in {1..11}; do
        ip netns add "host-$n"
        ip link add "port$n" up master br0 type veth peer name eth0 netns "host-$n"
        on "$n" ip address add "10.77.0.$n/24" dev eth0
        on "$n" ip link set eth0 up
        on "$n" ip link set lo up
    done
}

# delay_hosts MS: starts a relay on each host, which holds every arriving packet that long.
delay_hosts() {
    local n
    for n in {1..11}; do
        on "$n" "$(dirname "${BASH_SOURCE[0]}")/delay.py" eth0 "$1"
    done
}

# on_client DIR COMMAND...: runs the command on the host that mounts DIR.
on_client() {
    case ${1##*/} in
    second) on 5 "${@:2}" ;;
    # This name numbers the client hosts alone.
    host-*) on $((${1##*-} + 3)) "${@:2}" ;;
    *) on "${MOUNT_HOST:?}" "${@:2}" ;;
    esac
}
