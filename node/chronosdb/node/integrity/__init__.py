"""Detects the loss of fsynced data, and quarantines lost records (guarantee I18)."""
