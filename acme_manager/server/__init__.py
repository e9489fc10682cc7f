"""The server, `acme-manager-server`. Start reading at app.py."""
