# shellcheck shell=bash disable=SC2154 # operations.sh precedes this file, and defines the directories
# Locks the host, and then serves the requests of ssh.rs until standard input is closed.
#
# Every field ends with a NUL byte. A request is a count, followed by that many fields: an operation and its arguments. A count of 0
# is a heartbeat. A response is the exit status, the standard output and the standard error. The first response reports the lock.

respond() { printf '%s\0' "$@"; }
refuse() { respond 1 '' "$1"; exit 1; }
# The timeout releases the lock if the workstation disappears without closing the connection.
receive() { IFS= read -r -d '' -t 120 "$1"; }

exec 2>/dev/null # it shares the stream of the responses
cd / || exit
[[ -d /run/systemd/system ]] || refuse 'the host does not run systemd, which Bulkhead needs for its services'
problem=$(install -d -m 0700 "$run" 2>&1 && type flock 2>&1) || refuse "$problem"
exec 9>>"$run/lock"
# The short wait covers a run that has just exited.
flock -w 2 9 || refuse "another \`ctl cluster apply\` has locked this host (PID $(<"$run/lock")), or the file lists the host twice; an interrupted run first finishes its current step"
trap 'rm -rf "$work" "$packages" "$unpacked"' EXIT
problem=$({ echo $$ >"$run/lock" && rm -rf "$work" "$packages" "$unpacked" && mkdir "$work"; } 2>&1) || refuse "cannot write to $run: $problem"
respond 0 '' ''

count='' word=''
while receive count && [[ $count =~ ^[0-9]+$ ]]; do
	((count)) || continue
	words=()
	while ((${#words[@]} < count)); do
		receive word || exit
		words+=("$word")
	done
	# The output goes to files, so that an operation completes even if the connection closes.
	(
		set -euo pipefail
		shopt -s inherit_errexit nullglob
		[[ ${words[0]} == upload ]] || exec </dev/null
		"op_${words[0]}" "${words[@]:1}"
	) >"$work/stdout" 2>"$work/stderr" 9>&-
	status=$?
	if ((status == 0)); then
		respond 0 "$(<"$work/stdout")" ''
	else
		problem=$(tail -n 20 "$work/stderr")
		respond "$status" '' "${problem:-the operation ${words[0]} failed with status $status}"
		# The unread part of the file must not be taken for requests.
		[[ ${words[0]} != upload ]] || exit
	fi
done
