# shellcheck shell=sh
# Serves one SSH connection on standard input, as a host whose /etc, /run, /var and /usr/local are in the working directory.
# Runs in new mount and UTS namespaces.
set -e
hostname "$(cat etc/hostname)"
for path in etc run usr/local var; do mount --no-mtab --no-canonicalize --bind "$path" "/$path"; done
mount -t tmpfs -o "size=$(cat /etc/disk-size)" tmpfs /var/cache
exec /usr/sbin/sshd -i -f /etc/sshd_config -E /var/sshd.log
