#!/usr/bin/env bash
# Installs and uses the packages as an operator would. Run it in mount and PID namespaces of its own: overlays keep the
# machine unchanged.
#   install.sh FOLDER DEB TARBALL
set -euxo pipefail
folder=$1 deb=$2 tarball=$3
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

mkdir "$folder/layers"
mount -t tmpfs tmpfs "$folder/layers"
for top in usr etc var; do
    mkdir -p "$folder/layers/$top"/{upper,work}
    mount -t overlay -o "lowerdir=/$top,upperdir=$folder/layers/$top/upper,workdir=$folder/layers/$top/work" overlay "/$top"
done
# Hides the machine's systemd from the maintainer scripts.
mount -t tmpfs tmpfs /run

# Container images tell dpkg to leave out the documentation.
dpkg_install() { dpkg --no-triggers --path-include='*' --install "$deb"; }
dpkg_install
id holdfast
test -z "$(dpkg --verify holdfast)"

# Each unit's program and page are installed.
grep -hE '^Exec(Start|Stop)=|^Documentation=' /usr/lib/systemd/system/holdfast-*.service | grep -oE '/usr/[^ ]+' | xargs ls
zgrep -q 'replicas of each chunk' /usr/share/man/man1/holdfast-up.1.gz
ls /usr/share/man/man1/holdfast{,-admin-volume-create}.1.gz /usr/share/man/man8/mount.holdfast.8.gz
ls /usr/share/zsh/vendor-completions/_holdfast /usr/share/fish/vendor_completions.d/holdfast.fish
completed=$(bash -c '. /usr/share/bash-completion/completions/holdfast
    COMP_WORDS=(holdfast admin fen) COMP_CWORD=2; _holdfast holdfast fen admin; echo "${COMPREPLY[@]}"')
test "$completed" = fence

# The tarball has the same tree.
mkdir "$folder/unpacked"
dpkg-deb --extract "$deb" "$folder/deb"
tar -xf "$tarball" -C "$folder/unpacked" --strip-components=1
diff --recursive --no-dereference "$folder/deb/usr" "$folder/unpacked"

mkdir "$folder/home" "$folder/second"
cd "$folder/home"
mkfifo ready
holdfast up >ready &
up=$!
exec 3<ready
read -r word _ <&3
test "$word" = ready
echo packaged >holdfast-data/mnt/file

# An upgrade of the package mends the drop-in of release 0.4.0, leaves the running cluster alone, and mount(8) finds the
# helpers.
drop_in=/etc/systemd/system/holdfast-storage@7.service.d/disks.conf
install -D -m 644 /dev/stdin "$drop_in" <<<$'[Service]\nReadWritePaths="-/srv/disk 1/holdfast-0123abcd-7"'
dpkg_install
test "$(cat "$drop_in")" = $'[Service]\nProtectSystem=full'
mount -t holdfast -o "cluster=$PWD/holdfast-data/cluster.toml" holdfast:main "$folder/second"
test "$(cat "$folder/second/file")" = packaged
mount -o remount,ro "$folder/second"
test ! -w "$folder/second/file"
umount "$folder/second"
kill "$up"
wait "$up"

mkdir -p /var/lib/holdfast
touch /var/lib/holdfast/data
dpkg --no-triggers --purge holdfast
test ! -e /usr/bin/holdfast
test -e /var/lib/holdfast/data
