"""Online backup, restore, and recovery of a cluster from one survivor; see docs/backup.md."""
