"""Actions and views for certificates."""
