"""Pages for the receivers of notifications."""
