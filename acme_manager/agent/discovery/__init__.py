"""Discovery of certificates in files, nmap scans and Certificate Transparency logs."""
