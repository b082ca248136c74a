# shellcheck shell=sh
# Backs up the cluster. `ctl cluster apply` installs this script for bulkhead-cluster-backup.service, which sets its variables.
set -eu
# A certificate for each run cannot expire or miss a CA rotation. systemd deletes the directory afterwards.
export BULKHEAD_CONFIG="$RUNTIME_DIRECTORY/admin.yaml"
bulkhead-controller issue-admin --name cluster-backup --output "$BULKHEAD_CONFIG" >/dev/null
[ "$BACKUP_VOLUMES" = false ] || set -- --volumes
case $BACKUP_TO in /*) mkdir -p "$BACKUP_TO" ;; esac
ctl cluster backup "${BACKUP_TO%/}/scheduled-$(date -u +%FT%H%M%S).backup" --key-file /etc/bulkhead/backup/key "$@"
case $BACKUP_TO in /*) printf '%s\0' "$BACKUP_TO"/scheduled-????-??-??T??????.backup | head -z -n "-$BACKUP_KEEP" | xargs -0 -r rm ;; esac
