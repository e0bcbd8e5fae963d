"""Finds the problems that status, metrics and alerts report."""
