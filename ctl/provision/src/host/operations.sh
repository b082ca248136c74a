# shellcheck shell=bash
# The operations that `ctl cluster apply` runs on a host as root. Each `op_` function stops at its first failure, and can be repeated.
# Secrets are passed only to builtins, or in the environment.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
unset "${!BULKHEAD_@}"
umask 022
run=/run/bulkhead-apply
work=$run/work
packages=/var/cache/bulkhead-apply
etc=/etc/bulkhead
data=/var/lib/bulkhead/controller
# This file exists during an init or a controller's join. It proves that data without member.json belongs to no running cluster.
marker=$etc/controller.incomplete
backup_unit=bulkhead-cluster-backup
hold=$data/hold-schema-level
upgrade=/var/lib/bulkhead/upgrade
tarball_list=/usr/local/share/bulkhead/installed
unpacked=/usr/local/lib/bulkhead-apply # /run and /var may be mounted noexec

fail() { echo "$*" >&2; exit 1; }
fact() { printf '%s=%s\036' "$1" "$2"; }
file_fact() { [[ ! -e $2 ]] || fact "$1" "$(<"$2")"; }

replace_file() { # PATH MODE CONTENT: atomic and durable. An existing file keeps its owner and mode, and a symlink its target.
	local path
	path=$(realpath "$1")
	if [[ -e $path ]]; then cp -p "$path" "$path.new"; else install -m "$2" /dev/null "$path.new"; fi
	printf %s "$3" >"$path.new" || fail "cannot write $path"
	sync "$path.new"
	mv "$path.new" "$path"
	sync "${path%/*}"
}

# --- Facts ---

op_programs() {
	local program
	for program in $(type -P bulkhead-controller bulkhead-agent); do stat -L -c '%n %s %Y' "$program"; done
}

op_facts() {
	local role version active paths=(/usr/local /var/lib /var/cache)
	active=" $(systemctl list-units --state=active --plain --no-legend --full 'bulkhead-*' {'k3s*','k0s*','rke2-*',kubelet}.service | cut -d ' ' -f 1 | xargs) "
	fact units "$active"
	fact hostname "${HOSTNAME,,}"
	[[ ! -w /usr ]] || paths+=(/usr) # a read-only /usr reports no free space
	fact free "$(df -B1 --output=avail "${paths[@]}")"
	fact clock "$(printf '%(%s)T' -1)"
	command -v ip >/dev/null || fact no-iproute ''
	# `init` looks up the same route, which sends no packet.
	fact route "$(ip -4 route get 192.0.2.1 2>/dev/null)"
	fact listeners "$(ss -Hltnp '( sport >= 6443 and sport <= 7480 )' 2>/dev/null | tr -cd '[:print:]\n')"
	fact programs "$(op_programs)"
	file_fact record "$etc/cluster.json"
	fact machine "$(uname -m)"
	file_fact journal "$upgrade/journal.json"
	[[ ! -e $hold ]] || fact hold ''
	[[ ! -e $tarball_list ]] || fact tarball ''
	for role in controller agent; do
		# A program that is missing or was truncated by a power cut has no version.
		if version=$("bulkhead-$role" --version 2>/dev/null); then fact "$role.version" "$version"; fi
		fact "$role.restarts" "$(systemctl show -P NRestarts "bulkhead-$role")"
		file_fact "$role.env" "$etc/$role.env"
		file_fact "$role.restart" "$run/restart-$role"
	done
	# The node's key stays on the host.
	[[ ! -e $etc/node.json ]] || fact agent.identity "{$(grep -oE '"(name|clusterId)": *"[^"]*"' "$etc/node.json" | paste -sd ,)}"
	if [[ -e $data/member.json ]]; then
		file_fact controller.identity "$data/member.json"
		[[ ! -e $marker ]] || rm "$marker"
	elif [[ -e $marker ]]; then
		fact leftovers interrupted
	elif [[ -e $data/log || -e $data/snapshots || -e $etc/controller/ca.key ]]; then
		fact leftovers unexplained
	fi
	[[ ! -d $etc/cluster-apply-backup ]] || fact backups ''
	[[ $active != *" $backup_unit.timer "* ]] || file_fact backups "$etc/cluster-apply-backup/fingerprint"
}

op_check_address() { # ADDRESS of a new controller. A refused connection proves that packets arrive.
	local output
	# shellcheck disable=SC2016 # the inner shell expands it
	output=$(timeout 15 bash -c ': <>"/dev/tcp/$1/7443"' bash "$1" 2>&1) || [[ $output == *'Connection refused'* ]] ||
		fail "the host cannot reach its own \`address\`, $1; correct it, or forward port 7443 of a translated address and enable hairpin NAT"
}

op_check_schedule() { systemd-analyze calendar -- "$1" || fail 'backups.schedule is not a calendar event; see systemd.time(7)'; }

# --- Installation ---

op_stage() { # INSTALL.SH SHA256SUMS
	printf %s "$1" >"$work/install.sh"
	printf %s "$2" >"$work/SHA256SUMS"
}

# The workstation has verified the signature, and install.sh verifies the checksums again.
op_list_packages() { # COMPONENTS
	sh "$work/install.sh" --from "$work" --unsigned --components "$1" --list 2>"$work/list" || fail "$(sed "s|$work|the release|" "$work/list")"
}

op_upload() { # NAME BYTES
	mkdir -p "$packages"
	timeout 30m head -c "$2" >"$packages/$1" || fail "cannot write $packages/$1"
}

op_install() { # COMPONENTS [FLAG...]
	trap 'rm -rf "$packages" "$unpacked"' EXIT # a rollback may need the space
	cp "$work/SHA256SUMS" "$packages/"
	export TMPDIR=$packages # the next session removes this directory, also after a power cut
	if compgen -G "$packages/*.tar.xz" >/dev/null; then
		mkdir -p "$unpacked"
		TMPDIR=$unpacked
	fi
	sh "$work/install.sh" --from "$packages" --unsigned --components "$@" >&2
	sync -f /usr /etc /var/lib
}

op_record() { replace_file "$etc/cluster.json" 0644 "$1"; }

# --- Services ---

op_check_settings() { # ROLE NAME...
	local help name
	help=$("bulkhead-$1" run --help)
	for name in "${@:2}"; do
		[[ $name != BULKHEAD_* || $name == BULKHEAD_LOG || $help == *"${name}="* ]] ||
			fail "the $1 has no setting $name; \`bulkhead-$1 run --help\` lists the settings"
	done
}

op_settings() { [[ ! -e $etc/$1.env ]] || cat "$etc/$1.env"; } # ROLE

write_settings() { # ROLE CONTENT
	local group=root
	[[ $1 == agent ]] || group=bulkhead # the controller reads the file on a reload
	[[ -e $etc/$1.env ]] || install -m 0640 -g "$group" /dev/null "$etc/$1.env"
	replace_file "$etc/$1.env" 0640 "$2"
}

op_configure() { # ROLE SETTINGS: precedes an init or a join, which starts the service
	op_discard # the host may have left a cluster during an upgrade
	write_settings "$1" "$2"
	rm -f "$run/restart-$1"
}

fail_with_journal() { # UNIT MESSAGE
	# --unit would add the messages of systemd, which logs a line for every pod. A fatal error is on standard error, without a priority.
	local unit=_SYSTEMD_UNIT=$1.service
	journalctl "$unit" _TRANSPORT=stdout + "$unit" PRIORITY={3,4} --since=-10min --lines 8 --output cat --no-pager | awk '!seen[$0]++' >&2
	fail "$2; see \`journalctl -u $1\`"
}

op_restart() { # ROLE SETTINGS
	: >"$run/restart-$1" # a reboot restarts the service too, so this marker need not be durable
	write_settings "$1" "$2"
	systemctl --quiet is-enabled "bulkhead-$1" || systemctl --quiet enable "bulkhead-$1"
	systemctl --quiet restart "bulkhead-$1" || fail_with_journal "bulkhead-$1" "the $1 does not start"
	rm "$run/restart-$1"
}

op_check_agent() { # HOST PORT of its health endpoint
	local status
	exec 3<>"/dev/tcp/$1/$2"
	printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
	read -r -t 30 _ status _ <&3
	[[ $status == 200 ]] || fail 'the agent has no session with a controller'
}

# Moves the controller's files into subdirectories, because the directories may be mount points. member.json moves last, so that the
# next run repeats an interrupted move.
move_controller_aside() {
	local aside path
	# Before it stopped, the controller could have created a symlink with a predictable name.
	printf -v aside 'removed-%(%Y%m%dT%H%M%S)T-%s' -1 "$(</proc/sys/kernel/random/uuid)"
	for path in "$etc"/controller/* "$data"/{log,snapshots,audit,hold-schema-level,member.json}; do
		[[ -e $path && $path != */removed-* ]] || continue
		mkdir -p "${path%/*}/$aside"
		mv "$path" "${path%/*}/$aside/"
		sync "${path%/*}"
	done
	rm -f "$work/admin.yaml"
}

op_prepare_controller() {
	[[ ! -e $data/member.json ]] || fail 'a controller was set up on this host after the plan was made'
	[[ ! -e $marker ]] || move_controller_aside
	replace_file "$marker" 0644 ''
}

op_init() { # FLAG...
	bulkhead-controller init "$@"
	rm "$marker"
}

op_join_controller() { # TOKEN FLAG...
	if [[ -e $data/member.json ]]; then
		systemctl --quiet start bulkhead-controller || fail_with_journal bulkhead-controller 'the controller does not start'
	else
		BULKHEAD_TOKEN=$1 timeout --verbose 5m bulkhead-controller join "${@:2}"
	fi
	rm "$marker"
}

op_join_agent() { # TOKEN FLAG...
	# After an interrupted join, the certificate of a deleted node must not appear to be valid.
	if [[ -e $etc/node.json ]]; then
		systemctl stop bulkhead-agent
		rm "$etc/node.json"
		sync "$etc"
	fi
	# The session discards the standard error of a successful operation, which has the findings of the host checks.
	BULKHEAD_TOKEN=$1 bulkhead-agent join "${@:2}" 2>"$work/join" || fail "$(<"$work/join")"
	cat "$work/join"
}

stop_if_installed() { [[ $(systemctl show -P LoadState "$1") != loaded ]] || systemctl --quiet disable --now "$1"; }

op_retire_controller() {
	stop_if_installed bulkhead-controller
	move_controller_aside
}

op_retire_agent() { # END-PODS
	printf %s "$1" >"$work/end-pods"
	bash "$work/end-pods"
	rm "$etc/node.json"
	sync "$etc"
}

# --- The API. Only the first controller has an admin.yaml, which may have expired, so each session issues its own certificate. ---

issue_admin() {
	[[ -e $work/admin.yaml ]] || bulkhead-controller issue-admin --name cluster-apply --output "$work/admin.yaml" >/dev/null
}

op_ctl() {
	type -P ctl >/dev/null || fail 'ctl is not installed on this controller; install the package bulkhead-ctl'
	issue_admin
	ctl --config "$work/admin.yaml" "$@"
}

op_members() {
	# The list of members is served without a quorum, so a linearizable read must first prove that this controller is up to date.
	op_ctl token list >/dev/null || return
	op_ctl cluster members
}

op_drain() { # NODE
	op_ctl drain "$1" --ignore-daemonsets --delete-emptydir-data ||
		fail "node $1 is not drained; run \`ctl drain $1\` with the flags that its pods need, or \`ctl uncordon $1\` to keep the node"
}

op_ca() { cat "$etc/controller/ca.pem"; }
op_identity() { cat "$data/member.json"; }

op_diff_objects() { # MANIFESTS: prints the differences
	printf %s "$1" >"$work/objects.yaml"
	op_ctl diff -f "$work/objects.yaml" || (($? == 1))
}

op_apply_objects() { # MANIFESTS
	printf %s "$1" >"$work/objects.yaml"
	op_ctl apply -f "$work/objects.yaml"
}

op_issue_context() { # USER
	op_ctl auth issue --group bulkhead:admins --ttl 90d --file "$work/user.yaml" -- "$1" >/dev/null
	cat "$work/user.yaml"
	rm "$work/user.yaml"
}

# --- Backups ---

op_schedule_backups() { # SCHEDULE SCRIPT KEY ENVIRONMENT FINGERPRINT
	install -d -m 0700 "$etc/cluster-apply-backup"
	rm -f "$etc/cluster-apply-backup/fingerprint"
	replace_file "$etc/cluster-apply-backup/run" 0600 "$2"
	replace_file "$etc/cluster-apply-backup/key" 0600 "$3"
	replace_file "$etc/cluster-apply-backup/env" 0600 "$4"
	replace_file "/etc/systemd/system/$backup_unit.service" 0644 "[Unit]
Description=Bulkhead cluster backup
After=bulkhead-controller.service
ConditionPathExists=$data/member.json
[Service]
Type=oneshot
EnvironmentFile=$etc/cluster-apply-backup/env
RuntimeDirectory=$backup_unit
RuntimeDirectoryMode=0700
UMask=0077
ExecStart=/bin/sh $etc/cluster-apply-backup/run
"
	replace_file "/etc/systemd/system/$backup_unit.timer" 0644 "[Timer]
OnCalendar=$1
Persistent=true
[Install]
WantedBy=timers.target
"
	systemctl --quiet enable "$backup_unit.timer" # also reloads the units
	systemctl restart "$backup_unit.timer"
	systemctl --quiet start "$backup_unit.service" || fail_with_journal "$backup_unit" 'the first backup failed'
	replace_file "$etc/cluster-apply-backup/fingerprint" 0600 "$5"
}

op_unschedule_backups() {
	stop_if_installed "$backup_unit.timer"
	rm -f "/etc/systemd/system/$backup_unit".{service,timer}
	systemctl daemon-reload
	rm -r "$etc/cluster-apply-backup"
}
