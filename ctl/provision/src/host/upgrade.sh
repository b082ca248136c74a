# shellcheck shell=bash disable=SC2154 # operations.sh precedes this file, and defines the directories
# The operations that replace a host's programs, and restore them without the previous release's packages.

# --- Preparation ---

# A minimal installation of RHEL has no tar.
require_tar() { type -P tar >/dev/null || fail 'an upgrade needs tar; install it from your distribution'; }

op_check_upgrade() { # PACKAGE: prints the findings of the ctl in this uploaded package
	local status=0
	require_tar
	mkdir -p "$unpacked"
	case $1 in
	*.deb) dpkg-deb --extract "$packages/$1" "$unpacked" ;;
	*.rpm) rpm2archive - <"$packages/$1" | tar -xz -C "$unpacked" ;;
	*) tar -xJf "$packages/$1" -C "$unpacked" --no-same-owner --wildcards '*/bin/ctl' ;;
	esac
	issue_admin
	"$(find "$unpacked" -path '*/bin/ctl')" --config "$work/admin.yaml" cluster check-upgrade >"$work/findings" || status=$?
	rm -r "$unpacked"
	((status == 0)) || { grep -q '^NAMESPACE' "$work/findings" && cat "$work/findings"; }
}

op_back_up() { # VERSION KEY: prints the location. If KEY is empty, the host has a key of its own.
	local file key=$etc/upgrade-backup.key
	# A second attempt must not overwrite the backup from before the first.
	printf -v file '/var/backups/bulkhead/before-%s-%(%Y%m%dT%H%M%S)T.backup' "$1" -1
	install -d -m 0700 "${file%/*}"
	if [[ -n $2 ]]; then
		key=$work/backup.key
		printf %s "$2" >"$key"
	elif [[ ! -e $key ]]; then
		replace_file "$key" 0600 "$(head -c 32 /dev/urandom | base64)"
	fi
	op_ctl cluster backup "$file" --key-file "$key" >&2
	op_ctl cluster verify "$file" --key-file "$key" >&2
	[[ -z $2 ]] || key=backups.keyFile
	echo "the backup is $file, and its key is $key"
}

op_journal() { cat "$upgrade/journal.json"; }
op_write_journal() {
	mkdir -p "$upgrade"
	replace_file "$upgrade/journal.json" 0644 "$1"
	sync "${upgrade%/*}"
}

op_discard() {
	[[ -d $upgrade ]] || return 0
	rm -f "$upgrade/journal.json"
	sync "$upgrade"
	rm -r "$upgrade"
}

op_hold() {
	# The controller owns the directory, so this must not follow a symlink.
	[[ -e $hold ]] || install -T -m 0644 /dev/null "$hold"
	sync "$data"
}

op_unhold() {
	rm -f "$hold"
	sync "$data"
}

op_check_level() {
	local output
	output=$(op_members 2>&1) || fail "$output"
	[[ $output != *'schema level '* ]] || fail "$output"
}

# --- Saving and restoring. A unit's directory has .deb packages, or else FORMAT.tar with the installed files. ---

list_installed() { # FORMAT COMPONENT...: prints the files and directories
	local format=$1
	shift
	case $format in
	deb) dpkg-query --listfiles "${@/#/bulkhead-}" ;;
	rpm) rpm --query --all --list "${@/#/bulkhead-}" ;;
	tarball) [[ ! -e $tarball_list ]] || { cat "$tarball_list" && echo "$tarball_list"; } ;;
	esac
}

# Some systems do not install a package's documentation.
existing_files() {
	local path
	while read -r path; do [[ $path != /* || ! -f $path ]] || echo "$path"; done
}

save_deb() { # COMPONENT DIRECTORY: rebuilds the package from dpkg's database and the installed files
	local name=bulkhead-$1 tree=$2/tree path
	[[ $(dpkg-query -W -f '${db:Status-Status}' "$name") == installed ]] || fail "$name is not fully installed; run \`dpkg --configure -a\`"
	install -d -m 0755 "$tree/DEBIAN"
	list_installed deb "$1" | existing_files >"$work/files"
	# Hard links fail if /var is another file system.
	xargs -a "$work/files" -d '\n' cp --parents -dl -t "$tree" 2>/dev/null ||
		xargs -a "$work/files" -d '\n' cp --parents -dp --remove-destination -t "$tree"
	dpkg-query --status "$name" | grep -vE '^(Status|Config-Version):' >"$tree/DEBIAN/control"
	for path in $(dpkg-query --control-path "$name"); do cp -p "$path" "$tree/DEBIAN/${path##*.}"; done
	# The script of 0cba33a4 would let all users read the settings.
	[[ $1 != controller ]] || sed -i '\|chmod 0644 /etc/bulkhead/controller.env$|d' "$tree/DEBIAN/postinst"
	TMPDIR=$2 dpkg-deb -Znone --build "$tree" "$2/$1.deb" >&2
	rm -r "$tree"
}

op_save() { # COMPONENTS
	local saved=$upgrade/$1 components component program format files=''
	require_tar
	IFS=, read -ra components <<<"$1"
	for format in tarball deb rpm; do
		# A format that is not in use has no database or no package.
		if files=$(list_installed "$format" "${components[@]}" 2>/dev/null) && [[ -n $files ]]; then break; fi
	done
	for component in "${components[@]}"; do
		if [[ $component == ctl ]]; then program=ctl; else program=bulkhead-$component; fi
		program=$(realpath "$(type -P "$program")")
		grep -qxF "$program" <<<"$files" ||
			fail "$program belongs to no package and not to deploy/install, so an upgrade could not be undone; upgrade by hand (docs/guides/upgrade.md)"
		[[ $component == ctl || $(systemctl show -P ExecStart "bulkhead-$component") == *"path=$program "* ]] ||
			fail "bulkhead-$component.service does not run $program; remove its own ExecStart, or upgrade by hand (docs/guides/upgrade.md)"
	done
	rm -rf "$saved"
	mkdir -p "$saved"
	if [[ $format == deb ]]; then
		for component in "${components[@]}"; do save_deb "$component" "$saved"; done
	else
		existing_files <<<"$files" | tar -cPf "$saved/$format.tar" -T -
	fi
	sync -f "$saved"
}

run_dpkg() { # INPUT ARGUMENT...: waits while another process has dpkg's lock
	local deadline=$((SECONDS + 600)) output
	until output=$(dpkg "${@:2}" <<<"$1" 2>&1); do
		[[ $output == *' locked by '*' process'* && $SECONDS -lt $deadline ]] || fail "$output"
		sleep 1
	done
}

restore_debs() { # PACKAGE...
	local holds
	holds=$(dpkg --get-selections | sed -n '/^bulkhead-.*[[:space:]]hold$/p') # an installation clears them
	run_dpkg '' --install "$@"
	[[ -z $holds ]] || run_dpkg "$holds" --set-selections
}

restore_files() { # FORMAT ARCHIVE COMPONENT...
	tar -tPf "$2" | sort >"$work/saved"
	list_installed "$1" "${@:3}" | existing_files | sort | comm -23 - "$work/saved" | xargs -r -d '\n' rm
	tar -xpPf "$2" # unlinks each file first, so running programs are not affected
	if type -P restorecon >/dev/null && selinuxenabled; then restorecon -f "$work/saved"; fi
	systemctl daemon-reload
}

op_restore() { # COMPONENTS SELINUX-LOADER: prints a warning, if there is one
	local saved=$upgrade/$1 components component debs
	IFS=, read -ra components <<<"$1"
	debs=("$saved"/*.deb)
	if ((${#debs[@]})); then
		restore_debs "${debs[@]}"
	elif [[ -e $saved/tarball.tar ]]; then
		restore_files tarball "$saved/tarball.tar" "${components[@]}"
		rm -f /var/lib/bulkhead-unfinished.tarball.*
	elif [[ -e $saved/rpm.tar ]]; then
		# These markers make install.sh ignore the version in RPM's database.
		for component in "${components[@]}"; do : >"/var/lib/bulkhead-unfinished.rpm.$component"; done
		restore_files rpm "$saved/rpm.tar" "${components[@]}"
		[[ $1 != agent ]] || sh -ec "$2" >&2
		echo "warning: the previous files are restored, but RPM's database may list the new version until the next upgrade"
	else
		fail "the saved programs are missing in $saved; put the previous packages there, or copy the directory from a similar host"
	fi
	activate "${components[@]}"
}

op_replace() { # COMPONENTS
	local components component
	IFS=, read -ra components <<<"$1"
	# The planner has compared the programs' versions. The package database can have a later one after a rollback.
	op_install "$1" --reinstall --allow-downgrade & # a condition around the call itself would disable errexit in it
	if ! wait $!; then
		for component in "${components[@]}"; do
			[[ $component == ctl ]] || systemctl --quiet is-active "bulkhead-$component" ||
				fail_with_journal "bulkhead-$component" "the new $component does not start"
		done
		return 1
	fi
	activate "${components[@]}"
}

# Restarts the services that do not run the installed programs. A package script normally has, unless policy-rc.d forbids it.
activate() { # COMPONENT...
	local component unit
	for component; do
		case $component in
		controller) [[ -e $data/member.json ]] || continue ;;
		agent) [[ -e $etc/node.json ]] || continue ;;
		ctl) continue ;;
		esac
		unit=bulkhead-$component
		[[ /proc/$(systemctl show -P MainPID "$unit")/exe -ef $(type -P "$unit") ]] ||
			systemctl --quiet restart "$unit" || fail_with_journal "$unit" "the $component does not start"
		systemctl reset-failed "$unit" # resets NRestarts
	done
	sync -f /usr /usr/local /etc /var/lib
}

# --- Health ---

op_resume() { # ROLE: an interrupted replacement can leave no unit, which a later step repairs
	[[ $(systemctl show -P LoadState "bulkhead-$1") != loaded ]] || systemctl start --no-block "bulkhead-$1"
}

op_uptime() { # ROLE RESTARTS: prints the seconds since the service started. Fails if systemd has restarted it more often.
	local now name value
	local -A unit
	systemctl show -p NRestarts,ActiveState,ActiveEnterTimestampMonotonic "bulkhead-$1" >"$work/unit"
	while IFS='=' read -r name value; do unit[$name]=$value; done <"$work/unit"
	((unit[NRestarts] <= $2)) || fail_with_journal "bulkhead-$1" "the $1 has crashed, or its watchdog has expired"
	IFS=. read -r now _ </proc/uptime
	now=$((now - unit[ActiveEnterTimestampMonotonic] / 1000000))
	if [[ ${unit[ActiveState]} == active ]] && ((now > 0)); then echo "$now"; else echo 0; fi
}

op_import_program() { # NODE IMAGE PROGRAM, whose bytes are escaped
	mkdir -p "$work/image"
	printf %b "$3" >"$work/image/true"
	chmod 0755 "$work/image/true"
	op_ctl image import --node "$1" "$work/image" "$2"
}
