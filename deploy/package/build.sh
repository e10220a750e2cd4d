#!/usr/bin/env bash
# Packs a holdfast binary as a .deb and as a tarball, and prints their paths. `cargo xtask package` builds the binary and runs this.
#   build.sh BINARY OUTPUT-DIRECTORY
# Both hold the same tree. The systemd units expect it below /usr.
set -euo pipefail
umask 022

if [ $# -ne 2 ] || [ ! -x "$1" ]; then
    echo "usage: $0 BINARY OUTPUT-DIRECTORY, where BINARY is a built holdfast" >&2
    exit 2
fi
if ! command -v dpkg-shlibdeps >/dev/null; then
    echo "$0: dpkg-shlibdeps is missing. Install the package dpkg-dev." >&2
    exit 1
fi
here=$(cd "$(dirname "$0")" && pwd)
repository=$here/../..
mkdir -p "$2"
output=$(cd "$2" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/debian/holdfast
usr=$root/usr

install -D "$1" "$usr/bin/holdfast"
read -r _ version _ < <("$1" --version)

# mount(8) looks for the first name when it mounts, and for the kernel's name of the type when it remounts.
mkdir -p "$usr/sbin"
for type in holdfast fuse.holdfast fuseblk.holdfast; do
    ln -s ../bin/holdfast "$usr/sbin/mount.$type"
done

install -D -m 644 -t "$usr/lib/systemd/system" "$repository"/deploy/systemd/*.service
install -D -m 644 "$here/sysusers.conf" "$usr/lib/sysusers.d/holdfast.conf"
manual=$usr/share/doc/holdfast
for part in . guide operations reference design; do
    find "$repository/docs/$part" -maxdepth 1 -type f -exec install -D -m 644 -t "$manual/$part" {} +
done
sed 's,](docs/,](,g' "$repository/CHANGELOG.md" >"$manual/CHANGELOG.md"
install -D -m 644 -t "$manual/examples" "$repository"/deploy/systemd/*.mount "$repository"/deploy/monitoring/*
install -m 644 "$repository/LICENSE" "$manual/copyright"

"$1" manual "$usr/share/man"
gzip -9 --no-name "$usr"/share/man/*/*
for script in bash:bash-completion/completions/holdfast zsh:zsh/vendor-completions/_holdfast fish:fish/vendor_completions.d/holdfast.fish; do
    path=$usr/share/${script#*:}
    mkdir -p "${path%/*}"
    "$1" completions "${script%%:*}" >"$path"
done

name=holdfast-$version-$(uname -m)-linux
# The transform renames the top directory, and leaves the targets of links alone.
tar -czf "$output/$name.tar.gz" -C "$root" --owner=0 --group=0 --numeric-owner --sort=name --transform="s,^usr,$name,S" usr

cd "$work"
# dpkg-shlibdeps needs a source package's control file.
touch debian/control
libraries=$(dpkg-shlibdeps -O "$usr/bin/holdfast" 2>shlibdeps.log) || { cat shlibdeps.log >&2; exit 1; }
architecture=$(dpkg --print-architecture)
install -D -t "$root/DEBIAN" "$here/preinst" "$here/postinst" "$here/postrm"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
cat >"$root/DEBIAN/control" <<END
Package: holdfast
Version: $version
Architecture: $architecture
Maintainer: The Holdfast maintainers
Installed-Size: $(du -sk "$usr" | cut -f1)
Depends: ${libraries#shlibs:Depends=}, passwd
Recommends: ca-certificates, fuse3
Section: admin
Priority: optional
Description: fault-tolerant distributed POSIX file system
 The metadata server, the storage node, the FUSE mount, the CSI driver and the
 Docker volume plugin, in one program. "holdfast up" runs a cluster on one host.
END
package=$output/holdfast_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip --build "$root" "$package" >/dev/null
printf '%s\n' "$package" "$output/$name.tar.gz"
