"""Actions and views for hosts and their enrollment."""
