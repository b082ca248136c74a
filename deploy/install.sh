#!/bin/sh
# Verifies a Bulkhead release and installs it on this machine. docs/internals/releases.md describes the design.
#
# The braces make the shell parse the whole script before it runs a command, so a truncated download does nothing.
{
set -euf

usage() {
	cat <<-'TEXT'
		Usage: install.sh --from URL|DIRECTORY (--key PUBLIC_KEY_FILE | --unsigned) [OPTIONS]

		Verifies a Bulkhead release and installs it. Run it as root. After an interruption, run it again.

		  --from URL|DIRECTORY   location of the release's SHA256SUMS and packages
		  --key PUBLIC_KEY_FILE  trusted OpenSSH public keys, one on each line
		  --unsigned             verify only the checksums, and not their signature
		  --components LIST      components to install (default: controller,agent,ctl; on macOS: ctl)
		  --allow-downgrade      replace a later version, to roll back an upgrade that is not finalized
		  --reinstall            also replace the same version, which may be another build
		  --list                 only print the files that this machine needs; verifies nothing and needs no root
		  --single-node          also create a cluster with this machine as its controller and node

		With --single-node, the environment variables of 'bulkhead-controller init' apply, such as BULKHEAD_ADDRESS.
		Files are downloaded to TMPDIR (default: /var/tmp).
	TEXT
}

# Files are downloaded before they can be verified, so their sizes are limited. Both limits are far above the sizes in a release.
INDEX_KIB_MAX=64
PACKAGE_KIB_MAX=1048576
STALL_SECONDS=60  # a download without progress fails
LOCK_SECONDS=600  # unattended upgrades hold dpkg's lock for minutes after a machine's first boot
READY_SECONDS=600 # enough for an emulated machine
PACKAGES_GLIBC=2.34.0
VERSION_PATTERN='[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}'
TARBALL_LIST=/usr/local/share/bulkhead/installed # written by deploy/install
# Unlike dpkg, rpm and deploy/install do not record an unfinished installation. The file UNFINISHED.FORMAT.COMPONENT does.
UNFINISHED=/var/lib/bulkhead-unfinished
MEMBER_FILE=/var/lib/bulkhead/controller/member.json
HOLD_FILE=/var/lib/bulkhead/controller/hold-schema-level
ADMIN_FILE=/etc/bulkhead/controller/admin.yaml
NODE_FILE=/etc/bulkhead/node.json

fail() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }
usage_error() { printf 'install.sh: %s; see --help\n' "$*" >&2; exit 2; }
has_program() { command -v "$1" >/dev/null; }
contains() { case " $2 " in *" $1 "*) ;; *) return 1 ;; esac; } # WORD LIST

is_older() { # X.Y.Z X.Y.Z
	left=$1. right=$2.
	while [ -n "$left" ] && [ "${left%%.*}" = "${right%%.*}" ]; do left=${left#*.} right=${right#*.}; done
	[ -n "$left" ] && [ "${left%%[!0-9]*}" -lt "${right%%[!0-9]*}" ]
}

parse_arguments() {
	from='' key='' unsigned='' allow_downgrade='' reinstall='' list='' single_node='' requested=controller,agent,ctl components=''
	[ "${platform% *}" != Darwin ] || requested=ctl
	while [ $# -gt 0 ]; do
		case $1 in --from | --key | --components) [ -n "${2:-}" ] || usage_error "$1 needs a value" ;; esac
		case $1 in
		--from) from=$2; shift ;;
		--key) key=$2; shift ;;
		--components) requested=$2; shift ;;
		--unsigned) unsigned=yes ;;
		--allow-downgrade) allow_downgrade=yes ;;
		--reinstall) reinstall=yes ;;
		--list) list=yes ;;
		--single-node) single_node=yes ;;
		-h | --help) usage; exit ;;
		*) usage_error "unknown argument '$1'" ;;
		esac
		shift
	done
	case $from in
	'') usage_error '--from is missing' ;;
	http://* | https://*) ;;
	*) [ -d "$from" ] || usage_error "--from $from is neither a directory nor an HTTP or HTTPS URL" ;;
	esac
	from=${from%/}
	[ -n "$key$unsigned$list" ] || usage_error 'pass --key with the public key of the release, or --unsigned'
	[ -z "$key" ] || [ -z "$unsigned" ] || usage_error '--key and --unsigned exclude each other'
	rest=$requested,
	while [ -n "$rest" ]; do
		case ${rest%%,*} in
		controller | agent | ctl) rest=${rest#*,} ;;
		*) usage_error "unknown component '${rest%%,*}'; expected controller, agent or ctl" ;;
		esac
	done
	for component in controller agent ctl; do
		case ,$requested, in
		*,$component,*) components="$components $component" ;;
		*) [ -z "$single_node" ] || usage_error "--single-node needs the component $component" ;;
		esac
	done
}

# --- Downloading and verifying ---

download() { # NAME
	case $from in
	http://* | https://*)
		if has_program curl; then
			curl --fail --silent --show-error --globoff --location --proto-redir "=https,${from%%:*}" --retry 2 \
				--connect-timeout "$STALL_SECONDS" --speed-time "$STALL_SECONDS" --speed-limit 1024 --output "$work/$1" "$from/$1"
		elif has_program wget; then
			wget -nv -t 3 -T "$STALL_SECONDS" -O "$work/$1" "$from/$1"
		else
			fail 'install curl or wget, or pass a directory to --from'
		fi
		;;
	*)
		[ -f "$from/$1" ] || { echo 'it is missing or not a regular file'; return 1; }
		cat <"$from/$1" >"$work/$1"
		;;
	esac
}

# Copies a file into the private directory, where no other user can replace it between its verification and its installation.
fetch() { # NAME KIB_MAX
	cause=$(trap '' XFSZ; ulimit -f $(($2 * 2)) && download "$1" 2>&1) && return
	if [ -e "$work/$1" ]; then
		[ "$(wc -c <"$work/$1")" -lt $(($2 * 1024)) ] || fail "$from/$1 exceeds the limit of $2 KiB; check --from"
		[ "$(free_kib "$work")" -ge 1024 ] || fail "${work%/*} has no space for $1; free some space, or set TMPDIR to another directory"
	fi
	fail "cannot fetch $from/$1: $cause"
}

free_kib() { df -Pk "$1" | awk 'NR == 2 { print $4 }'; } # DIRECTORY

verify_signature() {
	has_program ssh-keygen || fail 'ssh-keygen is missing; install the OpenSSH client, version 8.1 or later, to verify the signature'
	sed -nE 's/^(ssh|ecdsa|sk)-/release &/p' <"$key" >"$work/signers" || fail "cannot read --key $key"
	[ -s "$work/signers" ] || fail "$key has no OpenSSH public key; expected a line such as 'ssh-ed25519 AAAA...'"
	fetch SHA256SUMS.sig "$INDEX_KIB_MAX"
	cause=$(ssh-keygen -Y verify -f "$work/signers" -I release -n bulkhead-release -s "$work/SHA256SUMS.sig" <"$work/SHA256SUMS" 2>&1) ||
		fail "$from/SHA256SUMS is not signed by $key; check the key and the origin of the release: $cause"
}

# Sets `names` and `version`. After this validation, names are safe in paths, URLs and unquoted lists.
read_index() {
	if line=$(grep -anvE -m 1 '^[0-9a-f]{64} [ *][A-Za-z0-9][A-Za-z0-9._+-]{0,127}$' "$work/SHA256SUMS"); then
		fail "$from/SHA256SUMS:${line%%:*}: expected a SHA-256 checksum and a plain file name; check --from"
	fi
	names=''
	while read -r _ name || [ -n "$name" ]; do
		name=${name#\*}
		! contains "$name" "$names" || fail "$from/SHA256SUMS lists $name twice; recreate it with deploy/sign"
		names="$names $name"
	done <"$work/SHA256SUMS"
	version=$(sed -nE "s/^.{66}bulkhead(-controller|-agent|-ctl)?[-_]($VERSION_PATTERN)[-_].*\.(deb|rpm|tar\.[gx]z)\$/\2/p" "$work/SHA256SUMS" | sort -u)
	case $version in
	'') fail "$from/SHA256SUMS lists no Bulkhead package with a version X.Y.Z; check --from" ;;
	*[!0-9.]*) fail "$from/SHA256SUMS lists several versions; keep each release in its own directory" ;;
	esac
}

fetch_and_verify_files() {
	for file in $files; do
		fetch "$file" "$PACKAGE_KIB_MAX"
		sum=$(if has_program sha256sum; then sha256sum; else shasum -a 256; fi <"$work/$file")
		grep -qxF -e "${sum%% *}  $file" -e "${sum%% *} *$file" "$work/SHA256SUMS" ||
			fail "the checksum of $from/$file does not match SHA256SUMS; download the release again"
	done
}

# --- Selecting files ---

# Sets `machine`, `deb_machine`, and `native`, which is the distribution's package format.
detect_platform() {
	case $platform in
	'Linux x86_64') machine=x86_64 deb_machine=amd64 ;;
	'Linux aarch64') machine=aarch64 deb_machine=arm64 ;;
	'Darwin arm64')
		[ "$components" = ' ctl' ] || fail 'only ctl runs on macOS; omit --components and --single-node'
		machine=aarch64 native=macos
		return
		;;
	Darwin*) fail "there is no release for $platform; under Rosetta, use 'arch -arm64 sh', or else build ctl with 'cargo install --locked --path ctl'" ;;
	*) fail "there is no release for $platform" ;;
	esac
	# The presence of dpkg or rpm proves nothing, because each family of distributions also offers the other's tool.
	# shellcheck source=/dev/null
	case " $([ ! -r /etc/os-release ] || . /etc/os-release; echo "${ID:-} ${ID_LIKE:-}") " in
	*' debian '* | *' ubuntu '*) native=deb ;;
	*' fedora '* | *' rhel '*) native=rpm ;;
	*) native=tarball ;;
	esac
}

# Prints `NAME STATUS VERSION` for each package of the format that is at least partly installed.
list_packages() { # deb|rpm
	if [ "$1" = deb ] && has_program dpkg-query; then
		dpkg-query -W -f '${Package} ${db:Status-Status} ${Version}\n' >"$work/dpkg"
		sed -E '/ (not-installed|config-files) /d; s/ triggers-[a-z]+ / installed /' "$work/dpkg"
	elif [ "$1" = rpm ] && [ "$native" != deb ] && has_program rpm; then # on Debian, a query would create a database
		rpm --query --all --queryformat '%{NAME} installed %{VERSION}\n' 'bulkhead-*'
	fi
}

# Sets `installed_format`, which is empty if Bulkhead is not installed.
detect_installation() {
	installed_format=''
	[ ! -e "$TARBALL_LIST" ] || installed_format=tarball
	for component in controller agent ctl; do [ ! -e "$UNFINISHED.tarball.$component" ] || installed_format=tarball; done
	for candidate in deb rpm; do
		list_packages "$candidate" >"$work/installed.$candidate"
		grep -qE '^bulkhead-(controller|agent|ctl) ' "$work/installed.$candidate" || continue
		[ -z "$installed_format" ] || fail "Bulkhead is installed twice, as $installed_format and as $candidate; uninstall one of them"
		installed_format=$candidate
	done
}

# Sets `files` to the files of the components in `format`, and `absent` to one that the release lacks.
name_files() { # COMPONENTS
	files='' absent=''
	for component in $1; do
		case $format in
		deb) files="$files bulkhead-${component}_${version}_$deb_machine.deb" ;;
		rpm) files="$files bulkhead-$component-$version-1.$machine.rpm" ;;
		tarball) files=bulkhead-$version-$machine.tar.xz ;;
		esac
	done
	for file in $files; do contains "$file" "$names" || absent=$file; done
}

# Sets `format` and `files`. An installation keeps its format, because the tarball's programs and units would override a package's.
select_format() {
	format=${installed_format:-$native}
	if [ -z "$installed_format" ]; then
		glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || glibc=0.0 # another C library
		! is_older "${glibc#* }.0" "$PACKAGES_GLIBC" || format=tarball
		# Raspberry Pi OS can have 32-bit libraries under a 64-bit kernel, and CoreOS has a read-only /usr.
		if [ "$(getconf LONG_BIT 2>/dev/null)" = 32 ] || [ -e /run/ostree-booted ]; then format=tarball; fi
	fi
	name_files "$components"
	[ -n "$absent" ] || return 0
	[ -z "$installed_format" ] ||
		fail "$from lacks $absent; Bulkhead is installed as $format, and formats cannot be mixed: add that file, or uninstall Bulkhead first"
	preferred=$absent format=tarball
	name_files "$components"
	[ -z "$absent" ] || fail "$from has no files for this $machine machine; use a release that includes $preferred"
}

# Sets `status` and `installed_version`, which are empty if the package is not installed.
query_package() { # NAME
	line=$(awk -v name="$1" '$1 == name { line = $2 " " $3 } END { print line }' "$work/installed.$format")
	status=${line% *} installed_version=${line#* }
}

query_tarball_component() { # COMPONENT
	status='' installed_version='' program=/usr/local/bin/bulkhead-$1
	[ "$1" != ctl ] || program=/usr/local/bin/ctl
	[ -e "$TARBALL_LIST" ] && grep -qxF "$program" "$TARBALL_LIST" || return 0
	if line=$("$program" --version); then
		line=${line#* }
		status=installed installed_version=${line%%[!0-9.]*}
	else
		status=damaged
	fi
}

query_component() { # COMPONENT
	if [ -e "$UNFINISHED.$format.$1" ]; then
		status=unfinished installed_version=$(cat "$UNFINISHED.$format.$1")
	elif [ "$format" = tarball ]; then
		query_tarball_component "$1"
	else
		query_package "bulkhead-$1"
	fi
}

check_downgrade() { # COMPONENT
	refusal="cannot downgrade bulkhead-$1 from $installed_version to $version, which may not read the newer data"
	[ -n "$allow_downgrade" ] || fail "$refusal; to roll back an upgrade that is not finalized, pass --allow-downgrade"
	[ "$1" != controller ] || [ ! -e "$MEMBER_FILE" ] || [ -e "$HOLD_FILE" ] ||
		fail "$refusal: the schema level is not held here, so it may have risen; if $version supports the cluster's level, create $HOLD_FILE"
}

# Sets `outdated` to the components to install.
select_components() {
	outdated='' current=''
	for component in controller agent ctl; do
		query_component "$component"
		# deploy/install replaces the whole installation, so a tarball also covers the installed components that were not requested.
		contains "$component" "$components" || { [ "$format" = tarball ] && [ -n "$status" ]; } || continue
		if [ -n "$installed_version" ] && is_older "$version" "$installed_version"; then check_downgrade "$component"; fi
		[ -z "$reinstall" ] || status=outdated
		if [ "$status $installed_version" = "installed $version" ]; then current="$current $component"; else outdated="$outdated $component"; fi
	done
	[ "$format" != tarball ] || [ -z "$outdated" ] || outdated=$outdated$current
}

# --- Installing ---

# Runs a package manager, and repeats it while another process holds its lock. Prints the output only after a failure.
# A shell cannot wait for the lock itself, because flock(1) does not see fcntl(2) locks.
run_package_manager() { # COMMAND...
	waited=0
	until output=$("$@" 2>&1); do
		case $output in
		*' locked by '*' process'* | *'Could not get lock'* | *'transaction lock'*'temporarily unavailable'*) ;;
		*) printf '%s\n' "$output" >&2; return 1 ;;
		esac
		[ "$waited" -lt "$LOCK_SECONDS" ] || fail "$1 is still locked after $LOCK_SECONDS s; run install.sh again later: $output"
		[ "$waited" -gt 0 ] || echo "Waiting for another process to release the lock of $1"
		sleep 2
		waited=$((waited + 2))
	done
	printf '%s\n' "$output" | sed -n '/^bulkhead: /p' >&2 # warnings of the package scripts
}

finish_dpkg() {
	run_package_manager dpkg --force-confold --configure --pending ||
		fail "cannot finish an interrupted run of dpkg; fix the error above, and run install.sh again"
}

# Runs before any Bulkhead package is unpacked, because a package with unmet dependencies would block apt.
install_deb_dependencies() {
	missing=''
	for file in $files; do dpkg-deb --field "$file" Depends; done >depends
	tr ',()' '\n  ' <depends | sort -u >dependencies
	while read -r name relation required; do
		[ -n "$name" ] || continue
		query_package "$name"
		if [ "$status" != installed ] || { [ -n "$relation" ] && ! dpkg --compare-versions "$installed_version" "$relation" "$required"; }; then
			missing="${missing:+$missing, }$name${relation:+ ($relation $required)}"
		fi
	done <dependencies
	[ -n "$missing" ] || return 0
	echo "Installing dependencies: $missing"
	finish_dpkg
	run_package_manager apt-get -q update || echo 'Continuing with the existing package lists'
	run_package_manager apt-get -qy --no-install-recommends --no-remove -o Dpkg::Options::=--force-confold satisfy "$missing" ||
		fail "missing dependencies: $missing; install them from your distribution, and run install.sh again"
}

install_deb() {
	install_deb_dependencies
	# dpkg clears the mark of `apt-mark hold` when it installs a package.
	dpkg --get-selections | sed -n '/^bulkhead-.*[[:space:]]hold$/p' >holds
	failure=''
	# shellcheck disable=SC2086 # a list of validated names
	run_package_manager dpkg --install $files || failure='dpkg failed; fix the error above, and run install.sh again'
	[ ! -s holds ] || run_package_manager sh -c 'dpkg --set-selections <holds' ||
		failure=${failure:-"the packages are installed, but no longer held; repeat 'apt-mark hold'"}
	[ -z "$failure" ] || fail "$failure"
}

mark_unfinished() {
	for component in $outdated; do
		{ echo "$version" >"$UNFINISHED.$format.$component" && sync "$UNFINISHED.$format.$component"; } ||
			fail "cannot write to ${UNFINISHED%/*}; check its free space"
	done
}

mark_finished() { # DIRECTORY of the installed files
	sync -f "$1" /etc
	for component in $outdated; do rm "$UNFINISHED.$format.$component"; done
}

# shellcheck disable=SC2086 # `files` is a list of validated names
install_rpm() {
	if ! cause=$(rpm --upgrade --replacepkgs ${allow_downgrade:+--oldpackage} --test $files 2>&1); then
		printf '%s\n' "$cause" | sed -n 's/^[[:space:]]*\(.*\) is needed by bulkhead-.*/\1/p' | sort -u >dependencies
		[ -s dependencies ] || fail "rpm rejects the packages: $cause"
		missing=''
		while read -r name; do set -- "$@" "$name"; missing="${missing:+$missing, }$name"; done <dependencies
		echo "Installing dependencies: $missing"
		{ has_program dnf && run_package_manager dnf install -y "$@"; } ||
			fail "missing dependencies: $missing; install them from your distribution, and run install.sh again"
	fi
	mark_unfinished
	run_package_manager rpm --upgrade --replacepkgs ${allow_downgrade:+--oldpackage} $files || fail 'rpm failed; fix the error above, and run install.sh again'
	# rpm treats a failed %post script as a warning.
	case $output in *'scriptlet failed'*) fail "a package script failed; fix its error, and run install.sh again: $output" ;; esac
	mark_finished /usr
}

install_tarball() {
	required='bash find gzip tar xz' missing=''
	! contains controller "$outdated" || required="$required systemd-sysusers"
	! contains agent "$outdated" || required="$required systemctl nft ip tc"
	for name in $required; do has_program "$name" || missing="${missing:+$missing, }$name"; done
	[ -z "$missing" ] || fail "missing dependencies: $missing; install these programs from your distribution, and run install.sh again"
	tree=$work/${files%.tar.xz}
	tar -xJf "$files" || fail "cannot unpack $files in ${work%/*}; free some space, or set TMPDIR to another directory"
	"$tree/bin/ctl" --version >/dev/null || fail "cannot run programs in ${work%/*}; if it is mounted noexec, set TMPDIR to another directory"
	# deploy/install removes the old files first, so it must not run out of space. Its staging copy may be on the same file system.
	size=$(du -sk "$tree" | awk '{ print 2 * $1 }')
	[ "$(free_kib /usr/local)" -ge "$size" ] || fail "/usr/local has no space for the installation; it needs $size KiB"
	mark_unfinished
	TMPDIR=$work BIN=$tree/bin COMPONENTS=$outdated bash "$tree/deploy/install" ||
		fail 'deploy/install failed; fix the error above, and run install.sh again'
	for component in $outdated; do
		[ "$component" = ctl ] || [ ! -d /run/systemd/system ] || systemctl try-restart "bulkhead-$component.service" ||
			fail "the new $component does not start; see 'journalctl -u bulkhead-$component'"
	done
	mark_finished /usr/local
}

install_components() {
	dpkg_journal=''
	[ "$format" != deb ] || dpkg_journal=$(ls /var/lib/dpkg/updates) # has entries after an interrupted run
	if [ -n "$outdated" ]; then
		name_files "$outdated"
		fetch_and_verify_files
		echo "Installing Bulkhead $version ($format):$outdated"
		cd "$work"
		"install_$format"
		cd /
	else
		echo "Bulkhead $version is already installed:$components"
	fi
	[ -z "$dpkg_journal" ] || finish_dpkg
}

# The installation is one atomic rename, so it needs no lock and no record.
install_on_macos() {
	files=bulkhead-ctl-$version-macos-$machine.tar.gz
	contains "$files" "$names" || fail "$from has no files for macOS; use a release that includes $files"
	[ -z "$list" ] || { echo "$files"; return; }
	fetch_and_verify_files
	tar -xzf "$work/$files" -C "$work" || fail "cannot unpack $files in ${work%/*}; free some space, or set TMPDIR to another directory"
	umask 022
	new=/usr/local/bin/.ctl.$$
	if ! { mkdir -p /usr/local/bin && install -m 0755 "$work/${files%.tar.gz}/bin/ctl" "$new" && mv -f "$new" /usr/local/bin/ctl; }; then
		rm -f "$new"
		fail 'cannot write /usr/local/bin/ctl; run as root, and check the free space'
	fi
	echo "Installed ctl $version in /usr/local/bin"
}

# --- A cluster of one machine ---

check_single_node() {
	if [ -e "$MEMBER_FILE" ]; then
		[ -e "$ADMIN_FILE" ] || fail "this machine is already a controller, and has no $ADMIN_FILE; omit --single-node"
	else
		[ ! -e "$NODE_FILE" ] || fail "this machine is a node of another cluster ($NODE_FILE exists); omit --single-node"
	fi
	[ -d /run/systemd/system ] || fail "--single-node needs a running systemd; without it, omit the option and use 'ctl dev up'"
}

member_field() { sed -n "s/^  \"$1\": \"\(.*\)\",\$/\1/p" "$MEMBER_FILE"; } # NAME

# Runs ctl against this machine's cluster, whatever root's current context is. Retries while the cluster is unreachable (exit code 3)
# or the request times out (4), as it does before the first leader election.
admin_ctl() {
	until "$bin/ctl" --config "$ADMIN_FILE" "$@" 2>"$work/ctl.log"; do
		if ! contains $? '3 4' || [ "$(date +%s)" -ge "$deadline" ]; then cat "$work/ctl.log" >&2; return 1; fi
		sleep 1
	done
}

create_single_node() {
	bin=/usr/bin
	[ "$format" != tarball ] || bin=/usr/local/bin
	if [ -e "$MEMBER_FILE" ]; then
		systemctl enable --quiet --now bulkhead-controller.service
	else
		"$bin/bulkhead-controller" init ||
			fail 'cannot create the cluster; fix the error above, and run install.sh again (BULKHEAD_ADDRESS sets --address)'
	fi
	name=$(member_field name) deadline=$(($(date +%s) + READY_SECONDS))
	if [ -e "$NODE_FILE" ]; then
		systemctl enable --quiet --now bulkhead-agent.service
	else
		# A token that is bound to the name also works if an interrupted join has already created the Node.
		token=$(admin_ctl token create --role node --name "$name" --ttl 10m) ||
			fail "cannot create a join token; see 'journalctl -u bulkhead-controller'"
		BULKHEAD_TOKEN=$token "$bin/bulkhead-agent" join --server "$(member_field address)" --name "$name" ||
			fail 'cannot join the cluster; fix the error above, and run install.sh again'
	fi
	admin_ctl wait "node/$name" || fail "node $name is not Ready; see 'journalctl -u bulkhead-agent'"
	fault=$(admin_ctl get "node/$name" -o 'jsonpath={range .status.conditions[?(@.type=="RuntimeUnavailable")]}{.status} {.message}{end}') ||
		fail "cannot read the conditions of node $name; see 'journalctl -u bulkhead-controller'"
	case $fault in True*) fail "node $name cannot run pods: ${fault#True }; fix the cause, and run install.sh again" ;; esac
	echo "The cluster is ready. As root, run: ctl get nodes"
}

lock_machine() {
	[ "$(id -u)" -eq 0 ] || fail 'must run as root'
	has_program flock || fail 'flock is missing; install util-linux'
	umask 077 # any user who can open the file could hold the lock
	exec 9>/run/bulkhead-install.sh.lock
	umask 022
	flock -n 9 && return
	echo 'Waiting for another run of install.sh'
	flock -w "$LOCK_SECONDS" 9 || fail "another install.sh is still running after $LOCK_SECONDS s; run this one again later"
}

main() {
	export LC_ALL=C DEBIAN_FRONTEND=noninteractive PATH="$PATH:/usr/sbin:/sbin"
	platform=$(uname -sm)
	parse_arguments "$@"
	detect_platform
	[ -n "$list" ] || [ "$native" = macos ] || lock_machine
	work=$(CDPATH='' cd -- "${TMPDIR:-/var/tmp}" && mktemp -d "$PWD/bulkhead-install.XXXXXX") ||
		fail 'cannot create a temporary directory; free some space, or set TMPDIR to another directory'
	trap 'rm -rf "$work"' EXIT
	trap 'fail "interrupted; run install.sh again to continue"' HUP INT TERM
	fetch SHA256SUMS "$INDEX_KIB_MAX"
	[ -n "$unsigned$list" ] || verify_signature
	read_index
	[ "$native" != macos ] || { install_on_macos; return; }
	detect_installation
	select_format
	if [ -n "$list" ]; then
		for file in $files; do echo "$file"; done
		return
	fi
	select_components
	[ -z "$single_node" ] || check_single_node
	install_components
	[ -z "$single_node" ] || create_single_node
}

main "$@" </dev/null
}
