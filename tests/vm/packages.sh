# shellcheck shell=bash
# Sourced by the runners: what the machines need of this one.

# need PACKAGE...: installs what is missing, with QEMU.
need() {
	local package release missing=()
	for package in mmdebstrap busybox-static cpio e2fsprogs kmod openssh-client nftables iproute2 jq "$@"; do
		dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
	done
	((${#missing[@]} == 0)) || apt_install "${missing[@]}"
	if ! command -v qemu-system-x86_64 >/dev/null || ! command -v qemu-img >/dev/null; then
		# Both of one release: a newer qemu-utils, as from backports, doesn't stand beside the distribution's own emulator.
		release=$(apt-cache policy qemu-system-x86 | awk '$1 == "Candidate:" { print $2 }')
		apt_install --allow-downgrades "qemu-system-x86=$release" "qemu-utils=$release"
	fi
}

apt_install() {
	apt-get update -q
	DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "$@"
}
