"""Plans the edits that give sites a certificate, and those that give sites their original certificates back."""
