"""Pages that add, edit, test and delete issuers and DNS credentials."""
