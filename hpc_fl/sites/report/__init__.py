"""A site's own report, and the summaries of the audit logs."""
