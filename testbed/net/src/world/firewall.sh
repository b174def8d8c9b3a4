# Starts firewalld or ufw with its packaged settings. Runs in new mount and network namespaces.
# Arguments: the name of the firewall, and the directory with the unpacked packages.
set -eu
mount -t tmpfs none /run
mount -t tmpfs none /var/log
for folder in usr etc; do
    mkdir -p /run/$folder/upper /run/$folder/work
    mount -t overlay -o "lowerdir=$2/$folder:/$folder,upperdir=/run/$folder/upper,workdir=/run/$folder/work" none /$folder
done
# Hide the machine's own firewall settings.
for folder in /etc/ufw /etc/firewalld /usr/lib/firewalld; do
    mount -t tmpfs -o mode=755 none $folder
    cp -r "$2$folder/." $folder
done
cp /usr/share/ufw/ufw.conf /usr/share/ufw/iptables/*.rules /etc/ufw

if [ "$1" = ufw ]; then
    ufw --force enable
else
    mkdir /run/dbus
    cat > /run/dbus/bus.conf << 'END'
<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>
END
    dbus-daemon --config-file /run/dbus/bus.conf --fork
    firewalld --nofork --nopid --log-target console &
    # The caller limits the time.
    until firewall-cmd --state; do kill -0 $!; done
fi
echo "the firewall is ready"
exec sleep infinity
