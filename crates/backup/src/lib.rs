//! Backups of volumes, in an S3 bucket or a directory.
