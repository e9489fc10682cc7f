"""Certificates in storage: the current record, earlier versions, and names that several certificates share."""
