# shellcheck shell=sh
# Backs up the cluster. `ctl cluster apply` installs this script for bulkhead-cluster-backup.service, which sets its variables.
set -eu
# A certificate for each run cannot expire or miss a CA rotation. systemd deletes the directory afterwards.
export BULKHEAD_CONFIG="$RUNTIME_DIRECTORY/admin.yaml"
bulkhead-controller issue-admin --name cluster-backup --output "$BULKHEAD_CONFIG" >/dev/null
[ "$BACKUP_VOLUMES" = false ] || set -- --volumes
case $BACKUP_TO in /*) mkdir -p "$BACKUP_TO" ;; esac
# The cluster's id protects the backups of other clusters, and of this one before it was rebuilt, from the retention below.
id=$(sed -n 's/^ *"cluster_id": "\([0-9a-f-]*\)".*/\1/p' /var/lib/bulkhead/controller/member.json)
prefix=${BACKUP_TO%/}/scheduled-${id:?is missing in member.json}
ctl cluster backup "$prefix-$(date -u +%FT%H%M%S).backup" --key-file /etc/bulkhead/cluster-apply-backup/key "$@"
case $BACKUP_TO in /*) printf '%s\0' "$prefix"-????-??-??T??????.backup | head -z -n "-$BACKUP_KEEP" | xargs -0 -r rm ;; esac
