"""The condition and the status of a certificate."""
