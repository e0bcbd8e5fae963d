"""Authentication, grants, per-user limits and the audit log. See docs/security.md."""
