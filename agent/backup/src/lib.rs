//! Volume backups in restic's format, in S3 or a directory.
