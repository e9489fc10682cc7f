"""Removes files from a container's /etc that only cost CPU time, and selects a cheap key exchange.

Every TLS client loads all trusted roots, and the agent's searches in /etc read every linked file.
"""

from tests.integration.agent.booted_machine import ROOT

TRIM_ETC_SCRIPT = f"""
for config in $(realpath /etc/ssl/openssl.cnf /usr/lib/ssl/openssl.cnf | uniq); do
    grep -v '^.include' {ROOT}/tests/support/openssl.cnf >>$config
done
sed -i '/END CERTIFICATE/q' /etc/ssl/certs/ca-certificates.crt
sed -i '/^mozilla/d' /etc/ca-certificates.conf
find /etc/ssl/certs -type l -delete
find /etc/alternatives -name '*.gz' -delete
"""
