"""The rules for imported certificates, which a person obtains from a CA outside this server."""
