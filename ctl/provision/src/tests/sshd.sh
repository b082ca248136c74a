# shellcheck shell=sh
# Serves one SSH connection on standard input, as a host whose /etc, /run, /var and /usr/local are in the working directory.
# Runs in new mount and UTS namespaces.
set -e
hostname "$(cat etc/hostname)"
for path in etc run usr/local var; do mount --no-mtab --no-canonicalize --bind "$path" "/$path"; done
mount -t tmpfs -o "size=$(cat /etc/disk-size)" tmpfs /var/cache
set -- /usr/sbin/sshd -i -f /etc/sshd_config -E /var/sshd.log
# Only a jump host needs this machine's network. Other hosts have their own, which the script /etc/network configures.
[ "$(hostname)" != jump ] || exec "$@"
exec unshare --net sh -ec 'sh -e /etc/network </dev/null >/dev/null; exec "$@"' sh "$@"
