#!/bin/sh
# Process 1 of the virtual machine. Runs each line from the second serial port as a script in printf's %b notation,
# and answers with its output and a status line.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
busybox mkdir -p /proc /sys /dev /run /tmp
busybox mount -t proc none /proc
busybox --install -s
# The module index is in the format of BusyBox.
ln -sf /bin/busybox /sbin/modprobe
mount -t sysfs none /sys
mount -t devtmpfs none /dev
ln -s /run /var/run
modprobe -a virtio_pci virtio_net xfrm_user esp4 esp6 gcm seqiv echainiv authenc
ip link set lo up
ip link set eth0 up
echo 1 >/proc/sys/net/ipv4/conf/all/promote_secondaries
printf 'root:x:0:0::/:/bin/sh\n_iked:x:100:100::/var/lib/openiked:/bin/false\n' >/etc/passwd
printf 'root:x:0:\n_iked:x:100:\n' >/etc/group

exec </dev/ttyS1 >/dev/ttyS1
stty raw -echo
echo "status: 0"
while read -r line; do
    sh -ec "$(printf %b "$line")" </dev/null >/tmp/output 2>&1
    status=$?
    cat /tmp/output
    printf '\nstatus: %s\n' $status
done
