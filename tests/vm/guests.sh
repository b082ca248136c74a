# shellcheck shell=bash
# Starts the guests of a cluster, and prints their logs. Sourced by the cluster tests and the platform tests.
vm=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)/vm
# Most steps need neither NFS nor Podman, whose services would double the boot time.
VMLAB_CMDLINE=$(printf 'systemd.mask=%s ' nfs-{server,blkmap}.service nfs-client.target rpcbind.service podman{,-auto-update,-restart}.service)
export VMLAB_CMDLINE

boot_guests() { # COUNT SHARE [FLAG...]: the directory SHARE becomes /srv/share
	local guest
	"$vm" up "$1" --mem 1024 --share "${@:2}"
	for guest in $(seq -f vm%g "$1"); do
		"$vm" exec "$guest" -- sh -c 'mount /srv/share
			echo "kernel.printk_ratelimit = 0" >/etc/sysctl.d/bulkhead-test.conf # rate limiting would drop denials
			sysctl -q -p /etc/sysctl.d/bulkhead-test.conf'
	done
}

print_guest_logs() {
	local guest
	for guest in $("$vm" list | awk '$3 == "running" { print $1 }'); do
		echo "--- $guest"
		"$vm" exec "$guest" -- sh -c 'journalctl -b --no-pager -u bulkhead-controller -u bulkhead-agent | tail -n 80
			dmesg | grep -E "avc:|apparmor=.DENIED" | tail -n 30' || true
	done
}
