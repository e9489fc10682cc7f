"""Pages that list, show, request and change certificates."""
