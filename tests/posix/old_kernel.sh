#!/bin/bash
# Boots another kernel under qemu and runs a script of this directory there. Prints the guest's console.
# Usage: old_kernel.sh UNPACKED_KERNEL_PACKAGE HOLDFAST FOLDER SCRIPT MODULES [PROGRAM...]
# FOLDER/root becomes the guest's root directory. The guest loads the modules in their order, unless they are built in.
set -euo pipefail
kernel=$1 holdfast=$2 root=$3/root initrd=$3/initrd script=$4 modules="fuse loop $5"
shift 5
here=$(dirname "$0")
PATH=/usr/bin:/usr/sbin:/bin:/sbin
python=$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')

mkdir -p "$root"/{bin,cluster,proc,sys,dev,scratch,tmp}
cp "$holdfast" "$root/bin/holdfast"
cp "$(command -v busybox)" "$root/bin"
cp "$here/$script" "$root/guest.py"
cp "$here"/{permissions,old_kernel_turns,../cluster/two_hosts}.py "$root"
cp "$here/../cluster/file_turns.py" "$root/cluster"
cp -r "$here/../oracle" "$root"
mapfile -t programs < <(command -v python3 mkfs.ext4 "$@")
cp -L --parents "${programs[@]}" /etc/mke2fs.conf "$root"
ln -s usr/sbin "$root/sbin"
tar -C / --exclude=test --exclude='config-3*' -c "${python#/}" | tar -xC "$root"
ldd "$holdfast" "${programs[@]}" "$python"/lib-dynload/_{sqlite3,ctypes}.*so | grep -oP '/\S+(?= \()' | sort -u |
    xargs cp -L --parents -t "$root"
for module in $modules; do
    find "$kernel" \( -name "$module.ko" -o -name "$module.ko.xz" \) -exec cp -t "$root" {} \; -printf '/%f\n'
done >"$root/modules"

# When process 1 exits the kernel panics, which ends qemu.
cat >"$root/init" <<'INIT'
#!/bin/busybox sh
[ $$ = 1 ] || exit 1
set -e
/bin/busybox --install -s /bin
export PATH=/usr/bin:/usr/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir /dev/shm
mount -t tmpfs -o size=4g scratch /scratch
while read -r module; do insmod "$module"; done </modules
ip link set lo up
# The servers use direct I/O, which this kernel's tmpfs lacks.
truncate -s 4G /scratch/disk
/usr/sbin/mkfs.ext4 -qF -J size=4 -O ^metadata_csum -N 4096 /scratch/disk
mount -t ext4 -o loop /scratch/disk /tmp
python3 -u /guest.py /tmp
INIT
chmod 755 "$root" "$root/init"
(cd "$root" && find . | busybox cpio -o -H newc) >"$initrd"

# The guest's clock counts instructions, so that no lease runs out because emulation is slow.
exec qemu-system-x86_64 -accel tcg -icount shift=0,sleep=off -cpu Westmere,+rdrand -m 2048 -nic none -nographic -no-reboot \
    -kernel "$kernel"/boot/vmlinuz* -initrd "$initrd" \
    -append 'console=ttyS0 loglevel=0 panic=-1 mitigations=off no_timer_check cryptomgr.notests random.trust_cpu=on'
