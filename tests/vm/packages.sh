# shellcheck shell=bash
# Installs the host packages that the VM tests need. Sourced by the runners.

# need [PACKAGE...]: installs QEMU, the common tools and the given packages, unless they are already installed.
# shellcheck disable=SC2120 # the arguments are optional
need() {
	local package release missing=()
	for package in mmdebstrap busybox-static cpio e2fsprogs kmod openssh-client nftables iproute2 jq xz-utils "$@"; do
		dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
	done
	((${#missing[@]} == 0)) || apt_install "${missing[@]}"
	if ! command -v qemu-system-x86_64 >/dev/null || ! command -v qemu-img >/dev/null; then
		# Install both in the same version: a newer qemu-utils, such as the one from backports, conflicts with the distribution's
		# emulator.
		release=$(apt-cache policy qemu-system-x86 | awk '$1 == "Candidate:" { print $2 }')
		apt_install --allow-downgrades "qemu-system-x86=$release" "qemu-utils=$release"
	fi
}

# need_arm64: installs the emulators that build and run an arm64 guest.
need_arm64() {
	need # selects the version of QEMU
	need qemu-system-arm qemu-user-static
}

apt_install() {
	apt-get update -q
	DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "$@"
}
