#!/bin/bash
# Prints the directory with the `kernel` and `initrd` of Debian 12 for arm64, and builds them if they are not cached.
# The initrd is the whole system, with systemd. Its packages are only unpacked, because their scripts cannot run here.
#
# Exits with 77 if the machine lacks something.
set -eu -o pipefail
cache=/var/cache/pontoon
image=$cache/arm64-$(sha256sum < "$0" | cut -c 1-6)
if [ -d "$image" ]; then echo "$image" && exit; fi
if [ "$(id -u)" != 0 ] || ! hash debootstrap cpio depmod 2> /dev/null; then
    echo "no image for arm64: building it needs root, debootstrap, cpio and depmod" && exit 77
fi

mkdir -p $cache
work=$(mktemp -d $cache/unfinished-XXXXXX)
trap 'rm -rf --one-file-system "$work"' EXIT
debootstrap --download-only --arch=arm64 --variant=minbase --include=linux-image-arm64,systemd,iproute2,procps bookworm "$work/download" >&2
mkdir -p "$work"/{image,root/usr/{bin,sbin,lib}}
cd "$work/root"
ln -s usr/{bin,sbin,lib} .
for package in ../download/var/cache/apt/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink
done
mv boot/vmlinuz-* ../image/kernel
# The system must fit into memory.
rm -r usr/share/{doc,locale,man} lib/modules/*/kernel/sound
find lib/modules/*/kernel/{drivers,fs} -type f | grep -Ev 'virtio|failover|/(tun|rng-core|9p|netfs|fscache)\.ko' | xargs rm
depmod --basedir . "$(ls lib/modules)"

cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
ln -s mawk usr/bin/awk
echo gw1 > etc/hostname
: > etc/machine-id
# systemd cannot give a service its own mounts on the kernel's initial file system.
install /dev/stdin init << 'END'
#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin
modprobe -a virtio_pci virtio_net virtio_console virtio_rng 9pnet_virtio 9p
mount -t tmpfs -o mode=755,size=100% root /boot
mkdir /boot/dev /boot/proc /boot/run /boot/sys /boot/world
cp -a /bin /etc /lib /root /sbin /tmp /usr /var /boot
exec switch_root /boot /lib/systemd/systemd
END
mkdir -p etc/systemd/system/multi-user.target.wants
cat > etc/systemd/system/test-shell.service << 'END'
[Unit]
Description=Shell of the test, with its directory
[Service]
ExecStart=/bin/sh -ec 'udevadm settle; mount -t 9p world /world; exec bash /world/guest.sh'
StandardOutput=journal+console
END
ln -s ../test-shell.service etc/systemd/system/multi-user.target.wants/

find . | cpio --quiet --create --format=newc > ../image/initrd
chmod -R a+rX ../image
mv -T ../image "$image"
echo "$image"
