Requires: acme-manager-server, glibc >= 2.28
Obsoletes: acme-manager-lego-python3.11, acme-manager-lego-python3.12, acme-manager-lego-python3.13, acme-manager-lego-python3.14
