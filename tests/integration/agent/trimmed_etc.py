"""Removes files from a container's /etc that only cost CPU time.

Every TLS client loads all trusted roots, and the agent's searches in /etc read every linked file.
"""

TRIM_ETC_SCRIPT = """
sed -i '/END CERTIFICATE/q' /etc/ssl/certs/ca-certificates.crt
sed -i '/^mozilla/d' /etc/ca-certificates.conf
find /etc/ssl/certs -type l -delete
find /etc/alternatives -name '*.gz' -delete
"""
