"""Detection of lost synced data, and quarantine of records that the cluster has lost (I18)."""
