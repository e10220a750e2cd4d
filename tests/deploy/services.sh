#!/usr/bin/env bash
# Installs a package with a service through xtask/apt-install, and checks that the service stays off. Run it in a mount
# namespace of its own: overlays keep the machine unchanged.
#   services.sh FOLDER APT-INSTALL
set -euxo pipefail
folder=$1 apt_install=$2
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

mount -t tmpfs tmpfs "$folder"
cd "$folder"
for top in usr etc var; do
    mkdir -p "$top"/{upper,work}
    mount -t overlay -o "lowerdir=/$top,upperdir=$folder/$top/upper,workdir=$folder/$top/work" overlay "/$top"
done
# Hides the machine's systemd, and the package lists that apt would take seconds to read.
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib/apt/lists
# Container images forbid every start. This policy allows them, as a real machine does.
install /dev/stdin /usr/sbin/policy-rc.d <<<$'#!/bin/sh\nexit 104'

# Builds NAME.deb, whose script makes the calls that debhelper generates.
package() {
    install -D -m 644 /dev/stdin "$1/DEBIAN/control" <<END
Package: $1
Version: 1
Architecture: all
Maintainer: The Holdfast maintainers
Description: a service for a test
END
    install /dev/stdin "$1/DEBIAN/postinst" <<END
#!/bin/sh -e
update-rc.d $1 defaults
if deb-systemd-helper --quiet was-enabled $1.service; then deb-systemd-helper enable $1.service; fi
invoke-rc.d $1 start
END
    install -D /dev/stdin "$1/etc/init.d/$1" <<END
#!/bin/sh
### BEGIN INIT INFO
# Provides: $1
# Default-Start: 2
# Default-Stop: 0
### END INIT INFO
touch /run/$1
END
    install -D -m 644 /dev/stdin "$1/usr/lib/systemd/system/$1.service" <<<$'[Install]\nWantedBy=multi-user.target'
    dpkg-deb --build "$1"
}
links() { find /etc/rc2.d /etc/systemd/system -name "S??$1" -o -name "$1.service" | wc -l; }

package holdfast-old
package holdfast-new
dpkg --install holdfast-old.deb
test "$(links holdfast-old)" = 2
test -e /run/holdfast-old

"$apt_install" --reinstall ./holdfast-old.deb ./holdfast-new.deb
test "$(links holdfast-old)" = 2
test "$(links holdfast-new)" = 0
test ! -e /run/holdfast-new

# An ordinary upgrade leaves it disabled.
dpkg --install holdfast-new.deb
test "$(links holdfast-new)" = 0
