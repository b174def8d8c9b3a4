#!/bin/bash
# Prints the directory with the `kernel`, `initrd` and `disk` of a Debian release, and builds them if they are not cached.
# The system has the release's own kernel, systemd and settings. It adds one unit, which runs the test's shell.
#
# Usage: image.sh SUITE
# Exits with 77 if the machine lacks something.
set -eu
suite=$1 cache=/var/cache/pontoon
image=$cache/$suite-$(sha256sum < "$0" | cut -c 1-6)
if [ -d "$image" ]; then echo "$image" && exit; fi
if [ "$(id -u) $(uname -m)" != '0 x86_64' ] || ! hash debootstrap mke2fs 2> /dev/null; then
    echo "no image of Debian $suite: building it needs root on x86-64, debootstrap and mke2fs" && exit 77
fi

mkdir -p $cache
work=$(mktemp -d $cache/unfinished-XXXXXX) && root=$work/root
trap 'rm -rf --one-file-system "$work"' EXIT
mkdir -p "$root"/etc/{initramfs-tools/conf.d,dpkg/dpkg.cfg.d} "$work/image"
# A small initramfs saves a minute here, and seconds at each boot.
echo MODULES=list > "$root/etc/initramfs-tools/conf.d/small"
printf '%s\n' virtio_pci virtio_blk virtio_console ext4 9p 9pnet_virtio > "$root/etc/initramfs-tools/modules"
echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/unsafe-io"
unshare --mount debootstrap --include=linux-image-amd64,dbus,ifenslave,zstd "$suite" "$root" >&2
rm -r "$root"/etc/dpkg/dpkg.cfg.d/unsafe-io "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*
: > "$root/etc/resolv.conf"
echo '/dev/vda / ext4 errors=remount-ro 0 1' > "$root/etc/fstab"

cat > "$root/etc/systemd/system/test-shell.service" << 'END'
[Unit]
Description=Shell of the test, with its directory
[Service]
ExecStart=/bin/sh -ec 'mkdir -p /world; mount -t 9p world /world; exec bash /world/guest.sh'
StandardOutput=journal+console
END
ln -s ../test-shell.service "$root/etc/systemd/system/multi-user.target.wants/"

cp "$root"/boot/vmlinuz-* "$work/image/kernel"
cp "$root"/boot/initrd.img-* "$work/image/initrd"
mke2fs -q -t ext4 -d "$root" "$work/image/disk" 8G >&2
chmod -R a+rX "$work/image"
mv -T "$work/image" "$image"
echo "$image"
